"""Sync points: the places in a run at which rank 0 validates, closes an epoch, or may stop training."""

from __future__ import annotations

from typing import Any

from nnlo.data.datasets.samplers import SampledEpochs
from nnlo.training.plan.job_plan import JobPlan

#: A user's generator is taken to be endless when it has yielded this many times the expected samples.
_RUNAWAY_FACTOR = 2
#: More than any counter, which has 64 bits.
NEVER = (1 << 63) - 1
RUNAWAY_MESSAGE = "generate_data() yields far more than count_data() says: it must return after one epoch"


class SyncPointSchedule:
    """Finds the sync points from the numbers of samples and batches done, so that all ranks agree on them.

    An epoch ends each time the samples pass a multiple of `epoch_samples`. The last one ends when training has
    finished, which the methods learn from their argument `finished`.

    Args:
        every: The number of batches between further sync points; None for none.
        ends_by_steps: The run ends after a number of steps, perhaps within an epoch, and `epochs` is no limit.
        sampler: Has the samples of each epoch, in place of `epoch_samples`.
        cycles_data: The workers cycle through their data, so that any round may end several epochs.
    """

    def __init__(
        self,
        epoch_samples: int,
        epochs: int,
        every: int | None,
        ends_by_steps: bool = False,
        sampler: SampledEpochs | None = None,
        cycles_data: bool = False,
    ) -> None:
        self.epoch_samples = epoch_samples
        self.epochs = epochs
        self.every = every
        self.ends_by_steps = ends_by_steps
        self.sampler = sampler
        self.cycles_data = cycles_data
        self.epochs_closed = 0
        self._batches_at_last = 0
        if self.ends_by_steps:
            self.epochs = NEVER

    def _count_samples(self, epochs: int) -> int:
        if self.sampler:
            return self.sampler.count_samples_before(epochs)
        return epochs * self.epoch_samples

    def is_due(self, samples: int, batches: int, finished: bool) -> bool:
        if self.every is not None and batches // self.every > self._batches_at_last // self.every:
            return True
        return self._is_epoch_due(samples, finished)

    def _is_epoch_due(self, samples: int, finished: bool) -> bool:
        if finished:
            return self.epochs_closed < self.epochs
        epoch = self.epochs_closed + 1
        return epoch < self.epochs and samples >= self._count_samples(epoch)

    def may_be_last(self, finished: bool) -> bool:
        """Whether training may end at the sync point that is due."""
        return finished

    def has_skipped_epoch(self, samples: int, finished: bool) -> bool:
        """Whether a single step has passed the ends of several open epochs, which all end at this sync point.

        The last epoch of a run is never left empty, even if a failure ends training just where an epoch ends.
        """
        if not finished:
            second = self.epochs_closed + 2
            return self.cycles_data and second < self.epochs and samples >= self._count_samples(second)
        return self._is_epoch_due(samples - (self.epoch_samples if self.ends_by_steps else 1), False)

    def has_cut_epoch(self, samples: int) -> bool:
        """Whether a run that ends after a number of steps has closed its last epoch before all its samples."""
        return self.ends_by_steps and samples < self._count_samples(self.epochs_closed)

    def is_runaway(self, samples: int) -> bool:
        """Whether far more samples have come than all epochs should have."""
        return not self.sampler and samples > _RUNAWAY_FACTOR * self.epochs * self.epoch_samples

    def next_due(self) -> tuple[int, int]:
        """The samples and the batches at which the next sync point is due, unless training finishes before."""
        epoch = self.epochs_closed + 1
        samples = batches = NEVER
        if epoch < self.epochs:
            samples = self._count_samples(epoch)
        if self.every:
            batches = (self._batches_at_last // self.every + 1) * self.every
        return samples, batches

    def advance(self, samples: int, batches: int, finished: bool) -> bool:
        """Pass a sync point that is due; returns whether an epoch ends there."""
        self._batches_at_last = batches
        if not self._is_epoch_due(samples, finished):
            return False
        if finished and self.ends_by_steps:
            self.epochs = self.epochs_closed + 1
        self.epochs_closed = self.epochs if finished else self.epochs_closed + 1
        return True

    def advance_all(self, samples: int, batches: int, finished: bool) -> bool:
        """Pass a due sync point; returns whether an epoch ends there.

        Skipped epochs are closed first; see `has_skipped_epoch`.
        """
        while self.has_skipped_epoch(samples, finished):
            self.advance(samples, batches, False)
        return self.advance(samples, batches, finished)

    def state_dict(self) -> dict[str, int]:
        return {"epochs_closed": self.epochs_closed, "batches": self._batches_at_last}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.epochs_closed = state["epochs_closed"]
        self._batches_at_last = state["batches"]


class SnapshotSchedule(SyncPointSchedule):
    """A schedule with further sync points for snapshots, which divide each epoch into `snapshots_per_epoch` parts."""

    def __init__(self, *arguments: Any, snapshots_per_epoch: int) -> None:
        super().__init__(*arguments)
        self.snapshots_per_epoch = snapshots_per_epoch
        self._samples_at_last = 0

    def _part(self, samples: int) -> int:
        return samples * self.snapshots_per_epoch // self.epoch_samples

    def due_snapshot(self, samples: int) -> float | None:
        """The epoch of the snapshot that is due, with a fraction; None if none is."""
        if self._part(samples) > self._part(self._samples_at_last):
            return self._part(samples) / self.snapshots_per_epoch
        return None

    def is_validation_due(self, samples: int, batches: int, finished: bool) -> bool:
        """Whether a sync point would be due without snapshots too."""
        return super().is_due(samples, batches, finished)

    def is_due(self, samples: int, batches: int, finished: bool) -> bool:
        return super().is_due(samples, batches, finished) or (not finished and self.due_snapshot(samples) is not None)

    def next_due(self) -> tuple[int, int]:
        samples, batches = super().next_due()
        next_snapshot = -(-(self._part(self._samples_at_last) + 1) * self.epoch_samples // self.snapshots_per_epoch)
        return min(samples, next_snapshot), batches

    def advance(self, samples: int, batches: int, finished: bool) -> bool:
        self._samples_at_last = samples
        return super().advance(samples, batches, finished)

    def state_dict(self) -> dict[str, int]:
        return {**super().state_dict(), "samples": self._samples_at_last}

    def load_state_dict(self, state: dict[str, int]) -> None:
        super().load_state_dict(state)
        self._samples_at_last = state.get("samples", self.epochs_closed * self.epoch_samples)


def schedule_sync_points(job: JobPlan, epoch_samples: int) -> SyncPointSchedule:
    """The sync points of a job."""
    arguments = (epoch_samples, job.epochs, job.validate_every, job.rounds is not None, job.sampler, job.cycles_data)
    if job.snapshots_per_epoch:
        return SnapshotSchedule(*arguments, snapshots_per_epoch=job.snapshots_per_epoch)
    return SyncPointSchedule(*arguments)
