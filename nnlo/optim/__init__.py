"""torch's optimizers, applied in place to one flat tensor, and learning-rate schedules."""

from nnlo.optim.clip import NO_CLIP, Clip
from nnlo.optim.flat_optimizer import FlatOptimizer
from nnlo.optim.groups import ParameterGroup, groups_of
from nnlo.optim.schedules import SCHEDULES, Schedule
from nnlo.optim.spec import OPTIMIZERS, OptimizerSpec, check_optimizer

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
    "name_optimizer",
]

Group = ParameterGroup  # the name in release 0.1.0
name_optimizer = check_optimizer  # a released name; its result is accepted wherever names are
