"""The registry of pruners, one line each."""

from nnlo.optimize.pruners.asha import AshaPruner
from nnlo.optimize.pruners.base import PRUNERS, Curves, Pruner, TrainingSegment, check_folds, pruner_of
from nnlo.optimize.pruners.hyperband import HyperbandPruner
from nnlo.optimize.pruners.median import MedianPruner

Leg = TrainingSegment  # an older name, kept for programs that import it

PRUNERS.register("none", Pruner)
PRUNERS.register("median", MedianPruner)
PRUNERS.register("asha", AshaPruner)
PRUNERS.register("hyperband", HyperbandPruner)

__all__ = ["PRUNERS", "Curves", "Leg", "Pruner", "TrainingSegment", "check_folds", "pruner_of"]
