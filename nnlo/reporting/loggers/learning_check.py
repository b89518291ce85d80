"""Warns if a run does not learn."""

from __future__ import annotations

from nnlo.logs import LOG
from nnlo.model.manual.trial import TrialStep
from nnlo.training.callbacks import Callback, Logs
from nnlo.training.hazards import advise_synchronous, estimate_staleness
from nnlo.training.job import Job
from nnlo.training.loss_trend import LossTrend

#: A run is judged before its end once it has had so many batches, and this share of its epochs.
_GRACE_BATCHES = 500
_GRACE_SHARE = 0.25
#: A run tells nothing unless it has so many batches, and each worker so many updates.
_LEAST_BATCHES = 40
_LEAST_ROUNDS = 5


class LearningCheck(Callback):
    """Warns once if the loss does not fall, or returns to its start.

    It leaves alone a resumed run, whose start it has not seen; several optimizers, which may be adversaries; and the
    trials of a search, some of which are expected to fail.

    Attributes:
        trend: Has to be given the loss of each step.
    """

    may_stop = False

    def __init__(self, job: Job, is_resumed: bool) -> None:
        self.trend = LossTrend()
        self._job = job
        self._losses: list[float] = []
        self._batches = 0.0
        is_manual = isinstance(job.loss.step.training, TrialStep)
        has_several_optimizers = job.loop is not None and job.loop.has_several_optimizers
        self._is_watching = not (is_resumed or is_manual or has_several_optimizers or job.config.is_trial)

    def on_epoch_end(self, epoch: int, logs: Logs) -> None:
        self._losses.append(logs["loss"])
        self._batches = self.trend.steps
        if self._job.loop is None or self._job.loop.has_dataset:
            self._batches = max(self._batches, logs["samples"] / self._job.data.batch_size)
        if epoch >= _GRACE_SHARE * self._job.epochs and self._batches >= _GRACE_BATCHES:
            self._judge()

    def on_train_end(self, logs: Logs) -> None:
        job = self._job
        rounds = max(len(self._losses), self._batches / (job.topology.workers * job.algorithm.sync_every))
        if self._batches >= _LEAST_BATCHES and rounds >= _LEAST_ROUNDS:
            self._judge()

    def _judge(self) -> None:
        if not self._is_watching:
            return
        job = self._job
        is_pretrained = bool(job.seeds.earlier_fits or job.config.arguments.get("weights"))
        if course := self.trend.describe_failure(self._losses, job.loss.step.classes, is_pretrained):
            self._is_watching = False
            subject = f"{job.topology.workers} workers do" if job.topology.workers > 1 else "the model does"
            LOG.warning("%s not seem to learn: the loss %s: %s", subject, course, _advise(job))


def _advise(job: Job) -> str:
    rate = "learning rate" if job.loop else job.algorithm.rate_flag
    if job.scale and job.scale.rate > 1:
        return f"give a lower {rate} without --scale auto, or start fewer workers"
    if estimate_staleness(job):
        return f"their gradients may be too stale: {advise_synchronous(job)}"
    return f"try another {rate}, and check the inputs and the labels"
