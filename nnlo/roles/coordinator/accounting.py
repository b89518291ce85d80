"""Rank 0's bookkeeping of updates: which updates may be applied, and the statistics of the applied updates."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from operator import add
from typing import Any, NamedTuple, Protocol

from nnlo.algos import UpdateInfo
from nnlo.comm.messages import Flag, Header
from nnlo.logs import LOG
from nnlo.model.metric_sums import count_step_by_samples, weigh_summed_numbers
from nnlo.storage.serialize import Tree
from nnlo.tensors.flat import Arena
from nnlo.training.callbacks import CallbackList
from nnlo.training.history import History
from nnlo.training.recorder import EpochRecorder


class ReceivedUpdate(NamedTuple):
    """A worker's update at the rank that applies or counts it.

    Attributes:
        arena: The memory that it lies in, perhaps combined with those of other workers.
        sums: Its loss and metrics, summed over samples.
    """

    info: UpdateInfo
    header: Header
    arena: Arena
    sums: list[float]


class StepRecorder:
    """Adds steps to the statistics of their epoch, and reports them to callbacks.

    Attributes:
        around_hooks: Makes the context in which the callbacks are called.
        step_log: That of --log-every; None without it.
        counts_samples: Whether a step with weighted sums counts by its samples; see `BatchStep.counts_terms`.
        summed_numbers: As in `BatchStep`.
        splits_batches: Whether the updates of a step are the parts of one batch.
    """

    counts_samples = False
    summed_numbers: tuple[str, ...] = ()
    splits_batches = False

    def __init__(self, recorder: EpochRecorder, callbacks: CallbackList, epoch_samples: int) -> None:
        self.around_hooks: Callable[[], AbstractContextManager[None]] = nullcontext
        self.step_log: StepLog | None = None
        self._recorder = recorder
        self._callbacks = callbacks
        self._epoch_samples = epoch_samples

    def record(self, updates: Sequence[ReceivedUpdate], step: int, samples_done: int) -> None:
        """Record step number `step`, from 0, which has applied these updates and brought the run to `samples_done`."""
        if self.summed_numbers:
            batches = [updates] if self.splits_batches else [[update] for update in updates]
            updates = [update for parts in batches for update in self._weigh_summed_numbers(parts)]
        if self.counts_samples:
            samples = sum(update.info.samples for update in updates)
            scaled = count_step_by_samples(self._recorder.metric_names, [update.sums for update in updates], samples)
            updates = [update._replace(sums=sums) for update, sums in zip(updates, scaled, strict=True)]
        for update in updates:
            peer, _, staleness, samples = update.info
            self._recorder.record_update(peer, samples, update.sums, staleness, update.header.busy_us * 1e-6)
            if self.step_log:
                self.step_log.record_update(peer, samples, update.sums)
        self._count_step(step)
        if self._callbacks.has_batch_hooks:
            with self.around_hooks():
                self._callbacks.on_train_batch_end(step, self._logs(updates, samples_done))

    def _weigh_summed_numbers(self, parts: Sequence[ReceivedUpdate]) -> list[ReceivedUpdate]:
        samples = sum(part.info.samples for part in parts)
        names = self._recorder.metric_names
        weighted = weigh_summed_numbers(names, self.summed_numbers, [part.sums for part in parts], samples)
        return [part._replace(sums=sums) for part, sums in zip(parts, weighted, strict=True)]

    def _count_step(self, step: int) -> None:
        self._recorder.record_step()
        if self.step_log:
            self.step_log.end_step(step + 1)

    def _logs(self, updates: Sequence[ReceivedUpdate], samples_done: int) -> dict[str, Any]:
        _, _, staleness, samples = updates[0].info
        sums = updates[0].sums
        for update in updates[1:]:
            staleness = max(staleness, update.info.delay)
            samples += update.info.samples
            sums = [total + value for total, value in zip(sums, update.sums, strict=True)]
        position = {"samples": samples_done, "epoch": samples_done / self._epoch_samples, "staleness": staleness}
        return self._recorder.step_logs(position, samples, sums)


class UpdateFilter:
    """Rejects updates that hold inf or nan or are too stale, and counts them.

    Args:
        max_in_a_row: The number of non-finite updates in a row that ends the job.
        rate_flag: The option of the learning rate, which the error advises to lower.

    Attributes:
        failure: The reason to end the job, once there is one.
    """

    def __init__(
        self, recorder: EpochRecorder, max_in_a_row: int, rate_flag: str, rank_in_job: Callable[[int], int]
    ) -> None:
        self.recorder = recorder
        self.max_in_a_row = max_in_a_row
        self.rate_flag = rate_flag
        self.rank_in_job = rank_in_job
        self.failure: str | None = None
        self._in_a_row = 0
        self._non_finite = 0

    def admit(self, update: ReceivedUpdate, is_fresh: Callable[[UpdateInfo], bool]) -> bool:
        """Decide whether an update is applied, and record why if it is not."""
        info, header, _, _ = update
        if header.flags & Flag.UNREAD:
            self.recorder.record_skipped(info.sender, header.samples)
            return False
        if header.flags & Flag.NON_FINITE:
            self.record_non_finite(info.sender, header.samples)
            return False
        if not header.samples:
            return False
        self._in_a_row = 0
        if is_fresh(info):
            return True
        self.recorder.record_late(info.sender, header.samples, header.busy_us * 1e-6)
        return False

    def record_finite(self) -> None:
        """End a run of non-finite updates."""
        self._in_a_row = 0

    def record_non_finite(self, peer: int, samples: int) -> None:
        self.recorder.record_refused(peer, samples)
        self._count_non_finite(peer)

    def record_non_finite_sum(self, samples: Mapping[int, int], counts: bool, is_one_batch: bool = False) -> None:
        """Record that the sum of several finite updates is not finite, and was dropped.

        Args:
            samples: The samples of each update, by worker.
            counts: Whether the sum counts as a non-finite update, since no other update of its round has.
        """
        for peer, count in samples.items():
            self.recorder.record_refused(peer, count, counts=peer == min(samples) or not is_one_batch)
        if counts:
            self._count_non_finite(max(samples))

    def _count_non_finite(self, peer: int) -> None:
        self._in_a_row += 1
        self._non_finite += 1
        if self._non_finite.bit_count() == 1:  # only the 1st, 2nd, 4th, 8th, ..., not to flood the log
            LOG.warning("%s: %d until now", self._describe_one(peer), self._non_finite)
        if self._in_a_row == self.max_in_a_row:
            self.failure = f"{self._describe_row(peer)}, or look for such values in the data"

    def _describe_one(self, peer: int) -> str:
        return f"an update of rank {self.rank_in_job(peer)} is inf or nan and refused"

    def _describe_row(self, peer: int) -> str:
        rank = self.rank_in_job(peer)
        return f"{self._in_a_row} updates in a row were inf or nan, the last from rank {rank}: lower {self.rate_flag}"

    def state_dict(self) -> dict[str, int]:
        return {"in_a_row": self._in_a_row, "bad": self._non_finite}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self._in_a_row = state["in_a_row"]
        self._non_finite = state["bad"]


class _StepProgress(Protocol):
    """What an entry needs to know of the run; see `Coordinator`."""

    samples_done: int
    recorder: EpochRecorder

    @property
    def learning_rate(self) -> float: ...


class StepLog:
    """Records the curves within an epoch (`--log-every`): the mean loss and metrics of every N steps.

    Each update already carries their sums, so workers neither wait nor send more.
    The steps of an entry may lie in two epochs, and on both sides of a checkpoint.

    After `every` steps, an entry goes to the callbacks, and into the history's "steps".
    """

    def __init__(
        self, every: int, progress: _StepProgress, epoch_samples: int, history: History, callbacks: CallbackList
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
        """Add an entry to the history if an entry is due after so many steps of the run."""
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
