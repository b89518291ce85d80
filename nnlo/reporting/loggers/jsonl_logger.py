"""Logs validations and epochs to a file of JSON lines."""

from __future__ import annotations

from nnlo.reporting.loggers.base import LineLogger
from nnlo.storage.io.strict_json import encode, to_json_value
from nnlo.training.callbacks import Logs


class JSONLinesLogger(LineLogger):
    """Writes a line of JSON for each validation and each epoch as it ends: its history entry, with its kind as `event`.

        {"event": "steps", "updates": 50, "samples": ..., "epoch": 0.1, "seconds": ..., "lr": ..., "loss": ...}
        {"event": "validation", "samples": ..., "epoch": 0.5, "seconds": ..., "val_loss": ...}
        {"event": "epoch", "epoch": 1, "seconds": ..., "loss": ..., "ranks": {...}, "val_loss": ...}

    Lines of steps come with `--log-every`. The JSON is strict: NaN and infinities are null.

    Args:
        filename: By default `<output>/<model>_<trial>_metrics.jsonl`.
    """

    ending = "metrics.jsonl"

    def on_steps_logged(self, logs: Logs) -> None:
        self._write("steps", logs)

    def on_test_end(self, logs: Logs) -> None:
        self._write("validation", logs)

    def on_epoch_end(self, epoch: int, logs: Logs) -> None:
        self._write("epoch", logs)

    def _write(self, event: str, logs: Logs) -> None:
        self.write(encode(to_json_value({"event": event, **logs})) + "\n")
