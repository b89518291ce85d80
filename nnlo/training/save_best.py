"""Saves the best weights of a training, in addition to the final ones."""

from __future__ import annotations

import math
import shutil
from collections.abc import Collection
from pathlib import Path
from typing import Any

from nnlo.errors import DataError
from nnlo.logs import LOG
from nnlo.training.callbacks import Logs
from nnlo.training.io.atomic import replacing, writing
from nnlo.training.io.weights import WeightFiles, write_weights
from nnlo.training.loggers.base import OutputCallback
from nnlo.training.metric_monitor import check_mode, monitor_of

FLAG = "--save-best"


class SaveBest(OutputCallback):
    """Writes `<model>_<trial>_best.safetensors` and `.pt` whenever a monitored metric reaches a new best value.

    The files hold the weights with which the value was measured (for a training metric, those at the end of the epoch)
    and are replaced atomically. `best` is the best value so far, and `epoch` the epoch in which it was reached, with a
    fraction within epochs; both are NaN before the first value.

    monitor: a loss or metric of the history, for example val_loss, which is compared at every validation, or loss,
    which is compared at the ends of epochs.
    mode: "min" or "max"; None if the metric's name determines it.
    """

    def __init__(self, monitor: str = "val_loss", mode: str | None = None) -> None:
        check_mode(mode, FLAG)
        self._asked = monitor, mode
        self.best = self.epoch = math.nan
        self._measured = self._finite = False

    def check(self, measured: Collection[str]) -> None:
        self._monitor = monitor_of(*self._asked, measured, FLAG)
        self.weights = WeightFiles(self.named("best.safetensors"), self.named("best.pt"))

    def on_train_begin(self, logs: Logs) -> None:
        """Delete an earlier run's files, so that they are not mistaken for this run's; a resumed run keeps its own."""
        self.best = self.epoch = math.nan
        if self.manager.restored:
            return
        for path in self.weights:
            with writing(path):
                path.unlink(missing_ok=True)

    def state_dict(self) -> dict[str, Any]:
        return {"best": self.best, "epoch": self.epoch, "files": [str(path.absolute()) for path in self.weights]}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the best value with its files, which are copied if this run's have other names.

        If they no longer exist, the best value is forgotten as well.
        """
        for path, before in zip(self.weights, state.get("files", ()), strict=False):
            if Path(before).exists() and not path.exists():
                with replacing(path) as scratch:
                    shutil.copyfile(before, scratch)
        if all(path.exists() for path in self.weights):
            self.best, self.epoch = state["best"], state["epoch"]

    def on_test_end(self, logs: Logs) -> None:
        if self._monitor.validated:
            self._consider(logs)

    def on_epoch_end(self, epoch: int, logs: Logs) -> None:
        if not self._monitor.validated:
            self._consider(logs)

    def on_train_end(self, logs: Logs) -> None:
        if math.isfinite(self.epoch):
            LOG.info("best %s %.6g, in epoch %.4g", self._monitor.name, self.best, self.epoch)
        elif self._measured and not self._finite:
            LOG.warning("%s: %s was never a finite number, so no weights were saved", FLAG, self._monitor.name)

    def _consider(self, logs: Logs) -> None:
        value = logs[self._monitor.name]
        self._measured, self._finite = True, self._finite or math.isfinite(value)
        if self._monitor.better(value, self.best):
            self._save(value, logs["epoch"])

    def _save(self, value: float, epoch: float) -> None:
        """Write the weights. If that fails, as on a full disk, training goes on, and the best value stays as it was."""
        try:
            write_weights(self.weights, self.manager.model)
        except DataError as error:
            LOG.error("%s; training goes on, without the best weights so far", error)
        else:
            self.best, self.epoch = value, epoch
