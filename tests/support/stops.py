"""Ways to stop a training within an epoch, and to change its learning rate between epochs."""

from __future__ import annotations

from typing import Any

from nnlo import Callback


class StopAtValidation(Callback):
    """Asks for a stop as soon as a validation has ended."""

    def on_test_end(self, logs: dict[str, Any]) -> None:
        self.manager.stop("enough")


class AlternatingRate(Callback):
    """Gives consecutive epochs very different learning rates, so that a single late step shows."""

    def on_epoch_end(self, epoch: int, logs: dict[str, Any]) -> None:
        self.manager.lr = 0.05 if epoch % 2 else 0.001
