"""The registry of pruners, one line each."""

from nnlo.optimize.pruners.asha import AshaPruner
from nnlo.optimize.pruners.base import PRUNERS, STOPPING_FORMS, Curves, Pruner, TrainingSegment, check_folds, pruner_of
from nnlo.optimize.pruners.hyperband import HyperbandPruner
from nnlo.optimize.pruners.median import MedianPruner
from nnlo.optimize.pruners.stopping import StoppingAshaPruner, StoppingHyperbandPruner

PRUNERS.register("none", Pruner)
PRUNERS.register("median", MedianPruner)
PRUNERS.register("asha", AshaPruner)
PRUNERS.register("hyperband", HyperbandPruner)

STOPPING_FORMS[AshaPruner] = StoppingAshaPruner
STOPPING_FORMS[HyperbandPruner] = StoppingHyperbandPruner

__all__ = ["PRUNERS", "Curves", "Pruner", "TrainingSegment", "check_folds", "pruner_of"]
