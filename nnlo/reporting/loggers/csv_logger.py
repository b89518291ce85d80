"""Logs epochs to a CSV file."""

from __future__ import annotations

from collections.abc import Collection

from nnlo.reporting.loggers.base import LineLogger
from nnlo.storage.io.csv_rows import csv_row
from nnlo.training.callbacks import Logs
from nnlo.training.metric_monitor import MeasuredNames
from nnlo.training.recorder import split_metrics

#: The values that a row takes from the history entry unchanged.
_COPIED_KEYS = ("epoch", "seconds", "samples", "updates", "lr", "samples_per_second")


class CSVLogger(LineLogger):
    """Writes a CSV file with one row per epoch, as the epochs end.

    A row has the epoch's number and time in seconds, counts, learning rate, speed, staleness, bytes sent, loss, metrics
    and val_ metrics. The columns are fixed with the first row. Missing and unknown values (NaN) are empty cells.

    Args:
        filename: By default `<output>/<model>_<trial>_metrics.csv`.
    """

    ending = "metrics.csv"
    _val_names: tuple[str, ...] = ()

    def check(self, measured: Collection[str]) -> None:
        super().check(measured)
        if isinstance(measured, MeasuredNames):
            self._val_names = tuple(name for name in measured if name.startswith("val_"))

    def on_train_begin(self, logs: Logs) -> None:
        super().on_train_begin(logs)
        self._columns: tuple[str, ...] = ()

    def on_epoch_end(self, epoch: int, logs: Logs) -> None:
        train_metrics, val_metrics = split_metrics(logs)
        row = {name: logs[name] for name in _COPIED_KEYS}
        row |= {f"staleness_{name}": logs["staleness"][name] for name in ("mean", "max")}
        row |= {"bytes_up": logs["bytes_up"], "bytes_down": logs["bytes_down"], **train_metrics, **val_metrics}
        if not self._columns:
            # The first epoch need not be validated.
            self._columns = tuple(dict.fromkeys([*row, *self._val_names]))
            self.write(csv_row(self._columns))
        self.write(csv_row(row.get(name) for name in self._columns))
