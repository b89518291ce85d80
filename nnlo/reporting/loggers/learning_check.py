"""Warns if a run with many workers does not learn."""

from __future__ import annotations

import math
from collections.abc import Callable

from nnlo.algos.scaling import MANY_WORKERS
from nnlo.logs import LOG
from nnlo.model.manual.trial import TrialStep
from nnlo.training.callbacks import Callback, Logs
from nnlo.training.job import Job

#: A loss has fallen if it is below the first by this share of it.
_LEAST_GAIN = 0.05
#: The batches that a run may take for that.
_GRACE_BATCHES = 500
#: A shorter run still learns if its last epoch lowers the loss by this share.
_LEAST_EPOCH_GAIN = 0.001
#: A run of fewer rounds tells nothing.
_LEAST_ROUNDS = 5


class LearningCheck(Callback):
    """Warns once if the loss of an epoch is hardly below `first_loss()`, that of the first step, or NaN if unknown.

    The first epoch counts only if it is the last too, since it holds the warm-up. A short run is judged at its end.
    """

    may_stop = False

    def __init__(self, job: Job, first_loss: Callable[[], float]) -> None:
        self._job = job
        self._first_loss = first_loss
        self._last_loss = math.inf
        is_manual = isinstance(job.loss.step.training, TrialStep)  # as that of a GAN, whose loss need not fall
        self._is_watching = job.topology.workers >= MANY_WORKERS and not (is_manual or job.data.is_full_batch)

    def on_epoch_end(self, epoch: int, logs: Logs) -> None:
        if self._is_watching and self._has_stalled(epoch + 1, logs):
            self._is_watching = False
            LOG.warning(
                "%d workers do not seem to learn: the loss began at %.3g and is %.3g in epoch %d: %s",
                self._job.topology.workers, self._first_loss(), logs["loss"], epoch + 1, _advice(self._job),
            )  # fmt: skip
        self._last_loss = logs["loss"]

    def _has_stalled(self, epochs_done: int, logs: Logs) -> bool:
        job = self._job
        first = self._first_loss()
        is_last = epochs_done == job.epochs
        batches = logs["samples"] / job.data.batch_size
        if batches >= _GRACE_BATCHES:
            return (epochs_done > 1 or is_last) and _is_hardly_below(logs["loss"], first, _LEAST_GAIN)
        rounds = max(epochs_done, batches / (job.topology.workers * job.algorithm.sync_every))
        if not is_last or rounds < _LEAST_ROUNDS or not _is_hardly_below(logs["loss"], first, _LEAST_GAIN):
            return False
        return _is_hardly_below(logs["loss"], min(first, self._last_loss), _LEAST_EPOCH_GAIN)


def _is_hardly_below(loss: float, earlier: float, share: float) -> bool:
    """False if either is NaN."""
    return loss > earlier - share * abs(earlier)


def _advice(job: Job) -> str:
    algorithm = job.algorithm
    if job.scale:
        return f"give --scale off and a lower {algorithm.rate_flag}, or start fewer workers"
    if algorithm.sends_gradient and not algorithm.synchronous:
        return "their gradients are too stale: give --scale auto or --synchronous"
    return f"try another {algorithm.rate_flag}, or start fewer workers"
