"""Warns if a run with many workers does not learn."""

from __future__ import annotations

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


class LearningCheck(Callback):
    """Warns once if the loss of an epoch is hardly below `first_loss()`, that of the first step, or NaN if unknown.

    The first epoch counts only if it is the last too, since it holds the warm-up.
    """

    may_stop = False

    def __init__(self, job: Job, first_loss: Callable[[], float]) -> None:
        self._job = job
        self._first_loss = first_loss
        is_manual = isinstance(job.loss.step.training, TrialStep)  # as that of a GAN, whose loss need not fall
        self._is_watching = job.topology.workers >= MANY_WORKERS and not (is_manual or job.data.is_full_batch)

    def on_epoch_end(self, epoch: int, logs: Logs) -> None:
        job = self._job
        if not self._is_watching or logs["samples"] < _GRACE_BATCHES * job.data.batch_size:
            return
        first = self._first_loss()
        if (epoch or job.epochs == 1) and logs["loss"] > first - _LEAST_GAIN * abs(first):
            self._is_watching = False
            LOG.warning(
                "%d workers do not seem to learn: the loss began at %.3g and is %.3g in epoch %d: %s",
                job.topology.workers, first, logs["loss"], epoch + 1, _advice(job),
            )  # fmt: skip


def _advice(job: Job) -> str:
    algorithm = job.algorithm
    if job.scale:
        return f"give --scale off and a lower {algorithm.rate_flag}, or start fewer workers"
    if algorithm.sends_gradient and not algorithm.synchronous:
        return "their gradients are too stale: give --scale auto or --synchronous"
    return f"try another {algorithm.rate_flag}, or start fewer workers"
