"""The ready-made loggers, beside `Callback` and `SaveBest`, where the manual lists them too."""

from nnlo.reporting.loggers import CSVLogger, JSONLinesLogger, LearningRateMonitor, TensorBoard

__all__ = ["CSVLogger", "JSONLinesLogger", "LearningRateMonitor", "TensorBoard"]
