"""Callbacks that preempt or stop a training, or count its steps."""

from __future__ import annotations

from typing import Any

from nnlo import Callback


class Told(Callback):
    """The job is told to leave once the clock has passed so many samples."""

    changes_training = False

    def __init__(self, samples: int) -> None:
        self.samples = samples

    def on_train_batch_end(self, batch: int, logs: dict[str, Any]) -> None:
        if logs["samples"] >= self.samples and self.manager.signals.caught is None:
            self.manager.signals.caught = "SIGUSR1"


class StopAfter(Callback):
    """Asks for a stop once so many samples are done."""

    def __init__(self, samples: float, at_once: bool = False) -> None:
        self.samples = samples
        self.at_once = at_once

    def on_train_batch_end(self, batch: int, logs: dict[str, Any]) -> None:
        if logs["samples"] >= self.samples:
            self.manager.stop("enough", self.at_once)


class Steps(Callback):
    """How many steps there were."""

    changes_training = False

    def __init__(self) -> None:
        self.count = 0

    def on_train_batch_end(self, batch: int, logs: dict[str, Any]) -> None:
        self.count += 1
