"""Callbacks: the base class, the ready-made ones, and loading one by name."""

from nnlo.reporting.callback_options import load_callback
from nnlo.reporting.loggers import CSVLogger, JSONLinesLogger, LearningRateMonitor, TensorBoard
from nnlo.training.callbacks import Callback
from nnlo.training.save_best import SaveBest

__all__ = [
    "CSVLogger",
    "Callback",
    "JSONLinesLogger",
    "LearningRateMonitor",
    "SaveBest",
    "TensorBoard",
    "load_callback",
]
