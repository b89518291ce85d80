"""Ready-made callbacks that log the course of a training."""

from nnlo.reporting.loggers.lines import CSVLogger, JSONLinesLogger
from nnlo.reporting.loggers.run_log import LearningRateMonitor
from nnlo.reporting.loggers.tensorboard import TensorBoard

__all__ = ["CSVLogger", "JSONLinesLogger", "LearningRateMonitor", "TensorBoard"]
