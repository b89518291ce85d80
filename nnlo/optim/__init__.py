"""torch's optimizers, applied in place to one flat tensor, and learning-rate schedules."""

from nnlo.optim.clip import Clip
from nnlo.optim.flat_optimizer import FlatOptimizer
from nnlo.optim.groups import ParameterGroup, groups_of
from nnlo.optim.schedules import SCHEDULES, Schedule
from nnlo.optim.spec import OPTIMIZERS, OptimizerSpec

__all__ = [
    "OPTIMIZERS",
    "SCHEDULES",
    "Clip",
    "FlatOptimizer",
    "OptimizerSpec",
    "ParameterGroup",
    "Schedule",
    "groups_of",
]
