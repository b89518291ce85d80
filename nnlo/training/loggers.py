"""The ready-made loggers, under a released import path."""

from nnlo.reporting.loggers import CSVLogger, JSONLinesLogger, LearningRateMonitor, TensorBoard

__all__ = ["CSVLogger", "JSONLinesLogger", "LearningRateMonitor", "TensorBoard"]
