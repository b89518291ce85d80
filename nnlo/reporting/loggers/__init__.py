"""Ready-made callbacks that log the course of a training."""

from nnlo.reporting.loggers.csv_logger import CSVLogger
from nnlo.reporting.loggers.jsonl_logger import JSONLinesLogger
from nnlo.reporting.loggers.learning_rate import LearningRateMonitor
from nnlo.reporting.loggers.tensorboard import TensorBoard

__all__ = ["CSVLogger", "JSONLinesLogger", "LearningRateMonitor", "TensorBoard"]
