"""The curves within an epoch: an entry in the history for every N steps (`--log-every`)."""

from __future__ import annotations

from collections.abc import Sequence
from operator import add
from typing import Any, Protocol

from nnlo.storage.serialize import Tree
from nnlo.training.callbacks import CallbackList
from nnlo.training.history import History
from nnlo.training.recorder import EpochRecorder


class StepProgress(Protocol):
    """What an entry needs to know of the run; see `Coordinator`."""

    samples_done: int
    recorder: EpochRecorder

    @property
    def learning_rate(self) -> float: ...


class StepLog:
    """Records the mean loss and metrics of every N steps.

    Each update already carries their sums, so workers neither wait nor send more.
    The steps of an entry may lie in two epochs, and on both sides of a checkpoint.

    Args:
        every: The steps of an entry.
        progress: The run.
        epoch_samples: The samples of an epoch.
        history: Gets the entries as "steps".
        callbacks: Get each entry.
    """

    def __init__(
        self, every: int, progress: StepProgress, epoch_samples: int, history: History, callbacks: CallbackList
    ) -> None:
        self._every = every
        self._progress = progress
        self._epoch_samples = epoch_samples
        self._entries: list[dict[str, Any]] = history.setdefault("steps", [])
        self._callbacks = callbacks
        self._samples = 0
        self._sums = [0.0] * len(progress.recorder.metric_names)

    def record_update(self, worker: int, samples: int, sums: Sequence[float]) -> None:
        """Count an update of the current step, with its loss and metrics summed over its samples."""
        self._samples += samples
        self._sums = list(map(add, self._sums, sums))

    def end_step(self, steps: int) -> None:
        """Make an entry if one is due after so many steps of the run."""
        if steps % self._every:
            return
        samples = self._progress.samples_done
        seconds = self._progress.recorder.seconds()
        entry = {"updates": steps, "samples": samples, "epoch": samples / self._epoch_samples, "seconds": seconds}
        entry |= self._take_values()
        self._entries.append(entry)
        self._callbacks.on_steps_logged(entry)

    def _take_values(self) -> dict[str, float]:
        """The rate of the last step, and the means since the last entry."""
        values = self._progress.recorder.step_logs({"lr": self._progress.learning_rate}, self._samples, self._sums)
        self._samples = 0
        self._sums = [0.0] * len(self._sums)
        return dict(values)

    def state_dict(self) -> Tree:
        """The keys are part of the file format."""
        return {"samples": self._samples, "sums": list(self._sums)}

    def load_state_dict(self, state: Tree) -> None:
        if len(state["sums"]) == len(self._sums):  # or else the run had other metrics
            self._samples = state["samples"]
            self._sums = list(state["sums"])
