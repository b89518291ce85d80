"""The order in which the master receives messages: that of their arrival, which may be recorded, or a recorded one."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

import torch

from nnlo.checkpoint.fingerprint import ORDER_SETTINGS, SCHEDULER_INTERVALS, check_provenance
from nnlo.comm.base import Channel
from nnlo.errors import OptionsError, TrainingError
from nnlo.logs import LOG
from nnlo.tensors.flat import Arena
from nnlo.text.redaction import equal_but_for_secrets
from nnlo.training.plan.job_plan import JobPlan
from nnlo.training.replay import CHECKPOINT_CODE, LOST_WORKER_CODE, RecordedRun, RecordedRunWriter, read_recorded_run


class MessageOrder:
    """The default order of the master's messages: they are received as they arrive, and nothing is recorded."""

    def select(self, channels: Sequence[Channel], find_blocked: Callable[[], Collection[int]]) -> Sequence[Channel]:
        """The channels to listen to next. `find_blocked` gives the workers that wait for the master."""
        return channels

    def on_message(self, channel: Channel) -> None:
        """Called when a message is received from a channel."""

    def on_peer_lost(self, channel: Channel) -> None:
        """Called when the peer of a channel turns out to be lost."""

    def decide_checkpoint(self, due: bool) -> bool:
        """Whether to begin a checkpoint now, given whether one is `due` in this run."""
        return due

    def finish(self, arena: Arena) -> None:
        """Called with the final weights."""

    def close(self) -> None:
        """Called when the run is over or has failed."""


class RecordingOrder(MessageOrder):
    """Messages are received as they arrive, and their order is recorded."""

    def __init__(self, record: RecordedRunWriter) -> None:
        self._record = record

    def on_message(self, channel: Channel) -> None:
        self._record.add(channel.peer)

    def on_peer_lost(self, channel: Channel) -> None:
        self._record.add(LOST_WORKER_CODE)

    def decide_checkpoint(self, due: bool) -> bool:
        if due:
            self._record.add(CHECKPOINT_CODE)
        return due

    def finish(self, arena: Arena) -> None:
        self._record.end(_digest(arena))

    def close(self) -> None:
        self._record.close()


class ReplayOrder(MessageOrder):
    """Messages are received in the recorded order, then as they arrive. Raises `TrainingError` if the run deviates.

    `source` names the flag and the file, for messages.
    """

    def __init__(self, recorded: RecordedRun, source: str) -> None:
        self._codes = recorded.codes
        self._digest = recorded.digest
        self._source = source
        self._next = 0

    def select(self, channels: Sequence[Channel], find_blocked: Callable[[], Collection[int]]) -> Sequence[Channel]:
        if self._next == len(self._codes):
            return channels
        peer = self._codes[self._next]
        if peer == LOST_WORKER_CODE:
            raise TrainingError(f"{self._source}: the recorded run lost a rank here, which a replay cannot repeat")
        if peer == CHECKPOINT_CODE:
            raise self._deviation("a checkpoint began there, and none can begin now")
        selected = [channel for channel in channels if channel.peer == peer]
        if not selected or peer in find_blocked():  # only another worker's message could release it
            state = "waits" if selected else "is not there"
            raise self._deviation(f"rank {peer} sent a message there, and {state} now")
        return selected

    def on_message(self, channel: Channel) -> None:
        if self._next == len(self._codes):
            return
        self._next += 1
        if self._next == len(self._codes) and self._digest is None:
            LOG.warning("%s: the record ends after %d messages; the run goes on by itself", self._source, self._next)

    def decide_checkpoint(self, due: bool) -> bool:
        if self._next == len(self._codes):
            return due
        recorded = self._codes[self._next] == CHECKPOINT_CODE
        self._next += recorded
        return recorded

    def finish(self, arena: Arena) -> None:
        if self._digest is None:  # the recorded run was cut off, so there are no weights to compare
            if self._next < len(self._codes):
                LOG.warning("%s: the run has stopped before its record, after %d messages", self._source, self._next)
            return
        if self._next != len(self._codes) or _digest(arena) != self._digest:
            raise self._deviation("the run has come to other weights")
        LOG.info("%s: the same weights, bit for bit, after %d messages", self._source, self._next)

    def _deviation(self, what: str) -> TrainingError:
        return TrainingError(
            f"{self._source}: the run does not follow its record after {self._next} messages: {what}: give the same "
            "options, data, libraries and kind of machine"
        )


def open_message_order(job: JobPlan, settings: Mapping[str, Any]) -> MessageOrder:
    """Open the record of a job with --record or --replay.

    `settings` are what must be the same in the recorded run and in its replay.

    Raises:
        OptionsError: If the job differs from the recorded one.
        DataError: If the file cannot be read or written.
    """
    if job.config.replay.record is not None:
        return RecordingOrder(RecordedRunWriter(job.config.replay.record, settings))
    assert job.config.replay.replay is not None
    source = f"--replay {job.config.replay.replay}"
    recorded = read_recorded_run(job.config.replay.replay)
    for name, value in {**settings, "scale": settings.get("scale")}.items():
        before = recorded.job_info.get(name)
        # The job has taken over the record's order, division of batches and intervals. Older records lack these keys.
        is_taken_over = name in (ORDER_SETTINGS, "division")
        is_taken_over |= name in (SCHEDULER_INTERVALS, "loss_gets") and before is None
        if name != "provenance" and not is_taken_over and not equal_but_for_secrets(before, value):
            raise OptionsError(f"{source}: {name} was {before} then and is {value} now: give the same value")
    check_provenance(source, recorded.job_info.get("provenance", {}), settings.get("provenance", {}))
    return ReplayOrder(recorded, source)


def _digest(arena: Arena) -> bytes:
    """The SHA-256 of weights and float buffers."""
    digest = hashlib.sha256()
    for part in (arena.vector, arena.buffers):
        if part.numel():
            digest.update(part.view(torch.uint8).numpy().data)
    return digest.digest()
