"""torch's optimizers, applied in place to one flat tensor, and learning-rate schedules."""

from nnlo.optim.clip import NO_CLIP, Clip
from nnlo.optim.flat_optimizer import OPTIMIZERS, FlatOptimizer, OptimizerSpec
from nnlo.optim.groups import ParameterGroup, groups_of
from nnlo.optim.schedules import SCHEDULES, Schedule

__all__ = [
    "NO_CLIP",
    "OPTIMIZERS",
    "SCHEDULES",
    "Clip",
    "FlatOptimizer",
    "Group",
    "OptimizerSpec",
    "ParameterGroup",
    "Schedule",
    "groups_of",
]

Group = ParameterGroup  # the name in release 0.1.0
