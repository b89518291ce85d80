"""Logs changes of the learning rate."""

from __future__ import annotations

import math

from nnlo.logs import LOG
from nnlo.training.callbacks import Callback, Logs


class LearningRateMonitor(Callback):
    """Logs the learning rate at the end of the first epoch, and at the end of each later epoch if it has changed.

    Logs nothing if the mode has no optimizer on the master.
    """

    may_stop = False

    def on_train_begin(self, logs: Logs) -> None:
        self._last = math.nan

    def on_epoch_end(self, epoch: int, logs: Logs) -> None:
        lr = math.nan if logs["lr"] is None else logs["lr"]
        if not math.isnan(lr) and lr != self._last:
            LOG.info("epoch %d: learning rate %g", epoch + 1, lr)
            self._last = lr
