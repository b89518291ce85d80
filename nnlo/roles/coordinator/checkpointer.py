"""Rank 0's checkpoints: decides when one is due, and writes the states of all ranks to disk.

The states are collected while no update is under way, and training continues as soon as that is done. If a validation
is running at that time, the checkpoint waits for its result. It is then completed on a background thread.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from nnlo.comm.base import Task, Transport
from nnlo.errors import DataError, PeerLost, Preempted, PreemptedWithoutCheckpoint, TrainingError, describe
from nnlo.logs import LOG
from nnlo.roles.blob_channel import BlobChannel
from nnlo.roles.context import RankContext
from nnlo.roles.coordinator.validation import ValidationScheduler
from nnlo.training.callbacks import Callback
from nnlo.training.checkpoint.contents import MASTER, RECORD, worker_file
from nnlo.training.checkpoint.history_log import HistoryLog
from nnlo.training.checkpoint.serialize import Tree, serialize
from nnlo.training.checkpoint.store import Draft, Store
from nnlo.training.config.checkpoint import CheckpointArguments
from nnlo.training.history import History
from nnlo.training.job import Job
from nnlo.training.metric_monitor import MetricMonitor, monitor_of
from nnlo.version import __version__

FLAG = "--keep-best"


class Checkpointer:
    """`owner`: the manager; `seconds`: the training clock.

    `best`: the best value so far of the loss or metric that --keep-best names, or NaN; `last`: the name of the latest
    checkpoint, or None; `fault`: the error if a later one could not be written.
    """

    fault: DataError | None = None

    def __init__(
        self, transport: Transport, job: Job, setup: RankContext, milestones: ValidationScheduler, owner: Any, history: History,
        seconds: Callable[[], float],
    ) -> None:  # fmt: skip
        wanted = job.checkpoints
        self._transport, self._job, self._setup, self._milestones = transport, job, setup, milestones
        self._owner, self._history, self._seconds = owner, history, seconds
        self._store = Store(wanted.checkpoint, wanted.keep) if wanted.checkpoint else None
        self._interval, self._every = wanted.checkpoint_interval, wanted.seconds
        self._epochs, self._at = self._before = 0, seconds()
        if setup.restored:
            before = setup.restored.master
            self._epochs, self._at = before["marks"]["epochs_closed"], before["seconds"]
        self._draft: Draft | None = None
        self._log = HistoryLog(RECORD, wanted.keep)
        self._about: dict[str, Any] = {}
        self._at_end = False  # whether the checkpoint under way is written at the end of an epoch
        self._task: Task[None] | None = None
        self.best = math.nan
        self.last = next(reversed(self._store.names()), None) if self._store else None
        milestones.settled = self._finish
        self._monitor = best_of(wanted, job, setup)
        if self._monitor and setup.restored and setup.restored.record["keep_best"] == self._monitor.name:
            self.best = setup.restored.record["best"]

    def check(self) -> None:
        """Raises TrainingError if the state of a callback cannot be saved, rather than at the first checkpoint."""
        if self._store is not None:
            states_of(self._owner.callbacks)

    # When to save a checkpoint.

    def due(self, over: bool, signalled: bool) -> bool:
        """Whether to save a checkpoint now. over: training ends here; signalled: a signal has told the job to leave."""
        if self._store is None:
            return False
        by_time = self._every is not None and self._seconds() - self._at >= self._every
        return over or signalled or self._by_epoch or by_time

    @property
    def _by_epoch(self) -> bool:
        """Whether a checkpoint is due since an epoch has ended."""
        return self._milestones.marks.epochs_closed // self._interval > self._epochs // self._interval

    # Its content.

    async def begin(self, clock: int, steps: int, over: bool, leaves: bool) -> None:
        """Begin a checkpoint, while no update is under way, once the one before it is complete.

        over: training ends here. leaves: the job ends here; rather than wait for a validation that can be put off, it
        drops the checkpoint before.
        """
        if self._draft is not None and leaves and self._milestones.can_put_off:
            self._discard()
        elif self._draft is not None:
            await self._milestones.settle()
        await self._done()
        assert self._store is not None
        closed = self._milestones.marks.epochs_closed
        self._before = self._epochs, self._at
        self._at_end = self._by_epoch or (over and closed > self._epochs)
        self._epochs, self._at = closed, self._seconds()
        self._draft = self._store.draft()
        self._about = {
            "nnlo": __version__,
            "model": self._job.builder.name,
            "samples": clock,
            "epoch": clock / self._milestones.samples,
            "rounds": steps,
            "over": over,
            "job": self._setup.fingerprint(self._job),
        }

    async def collect(self, numbered: Sequence[tuple[int, BlobChannel]], all_of_them: bool = False) -> bool:
        """Receive the states of workers, each under its number, without those of workers that are lost meanwhile.

        all_of_them: drop the checkpoint if one of them is missing. Returns whether there still is a checkpoint.
        """
        assert self._draft is not None
        complete = True
        for number, parcels in numbered:
            self._draft.begin(worker_file(number))
            try:
                await parcels.receive(self._draft.add)
            except PeerLost:
                self._draft.drop(worker_file(number))
                complete = False
            else:
                self._draft.end()
        if all_of_them and not complete:
            self._discard()
            self._epochs, self._at = self._before
        return complete or not all_of_them

    def _discard(self) -> None:
        assert self._draft is not None
        self._draft.discard()
        self._draft = None

    def close(self, tree: Tree, leaves: bool) -> None:
        """Add `tree`, rank 0's own state. The record follows once the validation under way, if any, has ended.

        If the job `leaves`, that validation is put off instead where possible, and starts over when training resumes.
        """
        put_off = self._milestones.put_off() if leaves else None
        self._at_end &= put_off is None
        self._add(MASTER, {**tree, "validation": put_off})
        if not self._milestones.validating:
            self._finish()

    def _add(self, name: str, tree: Tree) -> None:
        assert self._draft is not None
        self._draft.begin(name)
        self._draft.add(serialize(tree))
        self._draft.end()

    def _finish(self) -> None:
        """Add the record, now that no validation is under way, and complete the checkpoint in the background."""
        if self._draft is None:
            return
        best = self._is_best()
        self._add(RECORD, self._record(self._log.write(self._draft, self._history)))
        write = partial(self._write, self._draft, self._about, best)
        self._draft, self._task = None, self._transport.offload(write, "checkpoint")

    def _record(self, history: History) -> Tree:
        """The `history` without its entries, the callbacks and a request to stop.

        A request to stop at once is left out, since such a run may be resumed later.
        """
        stopping = self._owner.stop_training and not self._owner.stop_at_once
        return {
            "history": history,
            "callbacks": states_of(self._owner.callbacks),
            "stop": self._owner.stop_reason if stopping else None,
            "stopping": stopping,
            "best": self.best,
            "keep_best": self._monitor and self._monitor.name,
        }

    def _is_best(self) -> bool:
        """Whether this is the end of an epoch, the best so far by --keep-best; sets `best`."""
        if self._monitor is None or not self._at_end:
            return False
        value = self._history["epochs"][-1].get(self._monitor.name, math.nan)
        better = self._monitor.better(value, self.best)
        self.best = value if better else self.best
        return better

    def _write(self, draft: Draft, about: dict[str, Any], best: bool) -> None:
        """Complete the checkpoint, on a background thread. If that fails, as on a full disk, training goes on."""
        assert self._store is not None
        try:
            name = self._store.following()
            path = draft.finish(about, name)
            if best:
                self._store.mark_best(name)
            self.last = name
            self.tell("running")
            self._store.clean()
        except DataError as error:
            draft.discard()
            self.fault = error
            LOG.error("%s; %s", error, f"checkpoint {self.last} stays" if self.last else "there is no checkpoint yet")
        else:
            self.fault = None
            LOG.info("checkpoint %s: epoch %.4g", path, about["epoch"])

    async def written(self) -> None:
        """Wait until the last checkpoint is on disk."""
        await self._milestones.settle()
        await self._done()

    async def _done(self) -> None:
        if self._task is not None:
            await self._transport.wait([self._task])
            self._task.result()
            self._task = None

    def tell(self, state: str, exit_code: int | None = None) -> None:
        """Write how the run is doing to status.json in the checkpoint folder; a failure is only logged."""
        if self._store is None:
            return
        try:
            self._store.status(state=state, checkpoint=self.last, exit_code=exit_code, **self._output())
        except DataError as error:
            LOG.error("%s", error)

    def _output(self) -> dict[str, str]:
        """What tells a job that starts again before the first checkpoint which files are its own."""
        return {"output": self._owner.files.prefix} if self._owner.files else {}


def states_of(callbacks: Sequence[Callback]) -> list[list[Any]]:
    """The class name and the state of each callback. Raises TrainingError if a state cannot be saved."""
    states = []
    for callback in callbacks:
        name = type(callback).__name__
        try:
            serialize(state := callback.state_dict())
        except Exception as error:
            raise TrainingError(f"callback {name}, state_dict: {describe(error)}") from error
        states.append([name, state])
    return states


def put_back_states(callbacks: Sequence[Callback], states: Sequence[Sequence[Any]]) -> None:
    """Restore each callback from the next saved state of its class."""
    left = list(states)
    for callback in callbacks:
        found = next((one for one in left if one[0] == type(callback).__name__), None)
        if found is not None:
            left.remove(found)
            callback.load_state_dict(found[1])


def preempted(signal: str, checkpoint: str | None) -> Preempted:
    """The error with which a job ends after a signal has told it to leave."""
    if checkpoint is None:
        return PreemptedWithoutCheckpoint(f"stopped by {signal}, and no checkpoint could be written")
    return Preempted(f"stopped by {signal} after checkpoint {checkpoint}: --restore auto goes on from there")


def best_of(wanted: CheckpointArguments, job: Job, setup: RankContext) -> MetricMonitor | None:
    """The monitor of --keep-best, None without it. Raises OptionsError if its loss or metric is not measured."""
    if not wanted.keep_best:
        return None
    return monitor_of(*two(wanted.keep_best), figures(job, setup), FLAG)


def figures(job: Job, setup: RankContext) -> list[str]:
    """The names of the losses and metrics that are measured, as in histories."""
    return [*job.metric_names, *(f"val_{name}" for name in job.metric_names if setup.validation)]


def two(asked: Sequence[str]) -> tuple[str, str | None]:
    """The loss or metric that --keep-best names, and its direction (min or max), None if not given."""
    return asked[0], asked[1] if len(asked) > 1 else None
