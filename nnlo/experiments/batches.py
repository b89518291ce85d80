"""The loss and the metrics of every update, written to a file next to the result of a run."""

from __future__ import annotations

from collections.abc import Collection
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import save_file

from nnlo.storage.io.atomic import atomic_write
from nnlo.training.callbacks import Callback, Logs


class UpdateLog(Callback):
    """Collects, for each update, the samples processed so far, its staleness, its loss and its metrics."""

    may_stop = False

    def __init__(self) -> None:
        self._columns: dict[str, list[float]] = {}

    def check(self, measured: Collection[str]) -> None:
        training_metrics = (name for name in measured if not name.startswith("val_"))
        self._columns = {name: [] for name in ("samples", "staleness", *training_metrics)}

    def on_train_batch_end(self, batch: int, logs: Logs) -> None:
        for name, column in self._columns.items():
            if name in logs:
                column.append(logs[name])

    def __getstate__(self) -> dict[str, Any]:
        """Pickle only the columns: they are all that another process needs to write them."""
        return {"_columns": self._columns}

    def write(self, path: Path) -> None:
        """Write each quantity, by its name in the logs, as a float64 tensor of shape (updates,)."""
        tensors = {
            name: torch.tensor(column, dtype=torch.float64, device="cpu")
            for name, column in self._columns.items()
            if column
        }
        with atomic_write(path) as scratch:
            save_file(tensors, scratch)
