"""The collectives of the `allreduce` workers during training, with detection of mismatched calls.

Every collective call begins with a `Meeting`, in which each worker says what it is about to do, and sends any short
data along. So no worker waits for a collective that the others never start. If a worker is lost or leaves its loop, the
other workers abort their micro-step, which is their work on one batch.

The end of a micro-step is such a call too, but it may be postponed: it then travels with the first call of the next
micro-step. By then, the script has fetched its batch, so a GPU is not idle while the host waits for the last loss.

A step needs one small allgather, which also carries a short gradient. A gradient is short if the copies of all workers
together take at most 64 KiB between hosts, or if those of the other workers take at most 512 KiB on one host. Codecs,
models of DDP or FSDP2, and calls such as `run.mean` have collectives of their own. One collective is added by:

- with split batches, a loss of several means, or of a mean that is multiplied, as by a GradScaler;
- a model with buffers, such as those of BatchNorm;
- GPUs, whose hosts tell each other which parameters have a gradient;
- `run.steps`, where the workers tell each other whether they have validated;
- `batch_shares="auto"` without NCCL, or Open MPI's `--with-ft ulfm`, where they agree on a step before the next batch.

`nnlo.gather` adds two collectives, or four for long rows, as in `fit` (`roles/peers/collective.py`). More come with:

- rows of more than 32 MiB on one worker: two, whose buffers are freed afterwards, and perhaps one for the loss weights;
- `samples=` or `reduction="sum"` in `run.backward`, `run.accumulate`, accumulation by `no_sync`, a codec, DDP or FSDP2:
  one, in which the workers tell each other the weights of their losses;
- GPUs with NCCL: one in each direction, since the hosts meet before the rows go from GPU to GPU.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass
from enum import IntEnum
from functools import cached_property
from typing import TypeVar

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from nnlo.comm import tags
from nnlo.comm.base import Channel, CollectiveTransport, Transport, Waitable
from nnlo.comm.meeting import open_meeting
from nnlo.comm.messages import Header, Kind
from nnlo.comm.torch_group import TorchRequest
from nnlo.errors import PeerLost, TrainingError
from nnlo.loop.distributed.models import DistributedModels
from nnlo.loop.group import GATHER, Answer
from nnlo.loop.roles.engine import LoopEngine
from nnlo.loop.roles.norm_names import CURES, NormNames
from nnlo.roles.compute.buckets import BucketQueue
from nnlo.runtime.watchdog import Watchdog
from nnlo.tensors.flat import HEADER_BYTES
from nnlo.tensors.rows import Bytes, as_array

T = TypeVar("T")
#: A row for each worker, which the next call overwrites. Read it by columns: there may be thousands of workers.
Rows = NDArray[np.float64]

#: The columns of a row: the worker's call, its weight, the loader whose batch it has, the buckets that it has started,
#: whether it has left out `Call.WEIGH`, the code with which its script is exiting, and what else the call needs.
CALL, WEIGHT, LOADER, BUCKETS, UNWEIGHED, EXIT_CODE, RECORD = range(7)
#: Added to the column `UNWEIGHED` by a worker that has left out `Call.TERMS`, and can still join that call.
_MAY_JOIN = 2
#: The column after the records: whether the worker has postponed an end, and whether the row has that end's record.
_NOT_POSTPONED, _HELD_BACK, _ENCLOSED = range(3)
#: If collectives take longer than this on a device without streams, the host finds out whether that device hangs.
_PATIENCE_SECONDS = 0.5
#: The longest part of a gather that travels with its call. Shared memory is never given back, and between hosts all
#: parts are padded to the longest, so a rare gather of a whole dataset's outputs takes another way.
_MOST_PART_BYTES = 32 << 20
#: The time between two notices, and the time for which the first worker collects them, as fractions of `stall_timeout`.
_NOTICE_INTERVAL = 1 / 8
_LISTENING_TIME = 1 / 4


class Call(IntEnum):
    """The kind of collective that a worker is about to run, which the workers compare before they run it."""

    FOLLOW = 0  # without a batch of its own, find out whether the other workers make a call with a batch
    WEIGH = 1  # tell the weight of a backward pass in advance
    AVERAGE = 2
    EXCHANGE = 3
    SUM = 4
    NORM = 5  # add up the statistics of a BatchNorm layer, or their gradients
    FORWARD = 6  # run a model that torch distributes
    EVALUATE = 7  # run such a model without gradients; the other workers join in from any call
    STATE_DICT = 8
    TERMS = 9  # compare the terms of the losses before their backward passes
    NEXT_STEP = 10
    END = 11  # end its micro-step
    IDLE = 12  # wait for a sync point


_DESCRIPTIONS = {
    Call.WEIGH: "calls run.backward() within no_sync(), after gather() or for a model that torch distributes",
    Call.AVERAGE: "calls run.backward()",
    Call.TERMS: "calls run.backward()",
    Call.EXCHANGE: "makes a collective call, such as run.mean(), nnlo.gather(), run.prepare() or run.save(),",
    Call.SUM: "differentiates the result of a gather",
    Call.FORWARD: "runs a model that torch distributes, outside torch.no_grad(),",
    Call.STATE_DICT: "calls state_dict() of a sharded model, in the place of run.save(),",
    Call.IDLE: "has left its loop",
    Call.NEXT_STEP: "goes on to the next step",
    Call.END: "is done with its batch",
}
_FIX = (
    "in mode='allreduce', make the same calls on all workers, not only if run.is_main, nor under a condition on values "
    "that differ between the ranks; to leave a batch out, give run.backward() samples=0"
)


@dataclass(slots=True)
class PostponedEnd:
    """The statistics of a finished batch, which will be sent with the next batch's first all-gather."""

    read: Callable[[], list[float]]  # returns this worker's record, and may wait for the device
    commit: Callable[[Rows], Awaitable[None]]  # commits the batch's round, given the records of all workers
    record: list[float] | None = None  # the result of `read`; None until `read` has been called


class StepRendezvous:
    """Begins each collective call of the script with a `Meeting`, in which the workers compare their calls.

    `meet` is given at most `record_size` numbers. With any DDP or FSDP model, no micro-step can be aborted.

    Attributes:
        loader: The `name_loader` of the loader of the script's current batch; 0 without a batch.
        buckets: The queue of the gradient's buckets.
        is_unweighed: Whether this worker has begun its backward pass without `Call.WEIGH`, which others may make.
        join_terms: Set within a backward pass that has left out `Call.TERMS`. It makes the call if other workers do.
        gathered_samples: The size of each worker's batch, if the workers have gathered since the last backward pass.
        postponed: The end of the last micro-step, if it waits for the next call. All workers postpone the same ends.
        waiting: Gives a context for time that is spent on waiting for other workers.
        deferred: A collective that all workers run before their next call of any kind.
        lost: The error, if a worker has been lost in this micro-step.
        is_cut_short: Whether a worker has left its loop, so that nobody trains before the next sync point.
        exit_code: The code with which this worker's script is exiting, if any.
    """

    def __init__(
        self,
        transport: CollectiveTransport,
        engine: LoopEngine,
        watchdog: Watchdog,
        record_size: int,
        distributed: DistributedModels,
        norm_names: NormNames,
    ) -> None:
        self.transport = transport
        self._engine = engine
        self._distributed = distributed
        self._norm_names = norm_names
        self.waiting = self._engine.waiting
        self._deadlock_watch = DeadlockWatch(self.transport, watchdog)
        self._padding = [0.0] * record_size
        self._meeting = open_meeting(self.transport, RECORD + 2 * record_size + 1)
        columns = self._meeting.heads
        self._rows: Rows = columns[:, : RECORD + record_size]
        self._postponed_records = columns[:, RECORD + record_size : -1]
        self._postponed_states = columns[:, -1]
        self.postponed: PostponedEnd | None = None
        self.loader = 0
        self.buckets: BucketQueue | None = None
        self.is_unweighed = False
        self.join_terms: Callable[[], Awaitable[object]] | None = None
        self.gathered_samples: list[int] = []
        self.deferred: Callable[[], Awaitable[None]] | None = None
        self.lost: PeerLost | None = None
        self.is_cut_short = False
        self.exit_code = 0

    @property
    def is_aborted(self) -> bool:
        return self.is_cut_short or self.lost is not None

    @property
    def are_unweighed(self) -> NDArray[np.bool_]:
        """For each worker, whether it had left out `Call.WEIGH` at the last call."""
        return self._rows[:, UNWEIGHED] % _MAY_JOIN > 0

    @property
    def are_buckets_level(self) -> bool:
        """Whether all workers had started equally many buckets at the last call, so the call may share their group."""
        return bool(self._rows[:, BUCKETS].min() == self._rows[:, BUCKETS].max())

    async def wait(self, sources: Iterable[Waitable]) -> None:
        """Wait for collectives with other workers. The job times out only if all workers are waiting."""
        with self.waiting():
            await self._deadlock_watch.wait(sources)

    async def wait_on_device(self, sources: Sequence[Waitable]) -> None:
        """Like `wait`, for results that only GPU kernels use: a GPU's stream waits for them instead of the host."""
        requests = [source for source in sources if isinstance(source, TorchRequest)]
        if requests and (timer := self._engine.device_timer):
            await self.wait([source for source in sources if not isinstance(source, TorchRequest)])
            with timer.waiting():
                for request in requests:
                    request.wait()
            return
        if requests and (self._engine.measures_speed or await self._are_late(requests)):
            self._engine.finish_kernels()  # which are this worker's own work
        await self.wait(sources)

    async def _are_late(self, sources: Sequence[Waitable]) -> bool:
        with self.waiting():
            return bool(await self._deadlock_watch.wait_at_most(_PATIENCE_SECONDS, sources))

    def read_postponed(self) -> None:
        """Read the previous batch's statistics from the GPU, if pending, without charging the wait to this batch."""
        if self.postponed and self.postponed.record is None:
            with self.waiting():
                self.postponed.record = self.postponed.read()

    async def run_deferred(self) -> None:
        if deferred := self.deferred:
            self.deferred = None
            await deferred()

    async def meet(
        self, call: Call, weight: float = 0.0, record: Sequence[float] = (), message: Sequence[Bytes] = ()
    ) -> Rows:
        """All-gather each worker's call, weight and `record`, and return a table with one row per worker.

        `message` is as in `Meeting.start`. Call `receive` afterwards to get the messages of all workers.

        Raises:
            TrainingError: If the calls differ, unless a worker has left its loop or only follows the others.
        """
        await self.run_deferred()
        loader = self.loader if Call.FOLLOW < call < Call.NEXT_STEP else 0
        started = self.buckets.started if self.buckets else 0
        unweighed = self.is_unweighed + _MAY_JOIN * (self.join_terms is not None)
        row = [call, weight, loader, started, unweighed, self.exit_code, *record, *self._padding[len(record) :]]
        while True:
            rows = await self._gather(row, message)
            calls = rows[:, CALL].tolist()
            if Call.EVALUATE in calls:
                numbers = np.where(rows[:, CALL] == Call.EVALUATE, rows[:, RECORD], 0).astype(int).tolist()
                if await self._distributed.share_evaluation(self.transport, numbers):
                    continue
            if calls[self.transport.rank] in (Call.FOLLOW, Call.EVALUATE) or min(calls) == max(calls):
                return rows
            if Call.TERMS in calls and Call.FOLLOW not in calls and await self._await_terms(call, rows):
                continue
            if Call.WEIGH in calls and ((rows[:, CALL] == Call.WEIGH) | self.are_unweighed).all():
                if call is Call.WEIGH:
                    return rows
            elif Call.FOLLOW not in calls:
                break
        if Call.IDLE in calls and not self._distributed.roots:
            self.is_cut_short = True
            self.gathered_samples = []  # which the worker that has left would keep, unlike the others
            return rows
        if code := int(max(rows[:, EXIT_CODE], key=abs)):  # this step cannot be given up, but the job keeps the code
            raise SystemExit(code)
        raise TrainingError(self._describe_mismatch(rows))

    async def _await_terms(self, call: Call, rows: Rows) -> bool:
        """Return whether all workers can compare the terms of their losses, which some workers have asked for.

        If they can, a worker whose own `call` is not `Call.TERMS` joins the comparison here, before its own call.
        """
        if not ((rows[:, CALL] == Call.TERMS) | (rows[:, UNWEIGHED] >= _MAY_JOIN)).all():
            return False
        if call is not Call.TERMS and (join := self.join_terms):
            await join()
        return True

    def _describe_mismatch(self, rows: Rows) -> str:
        """Say what two workers do whose calls differ, and what the script has to change."""
        calls = list(map(Call, rows[:, CALL].astype(int).tolist()))
        fix = _FIX
        if Call.NORM in calls:  # a worker that has skipped a layer usually gets to run.backward() next
            calls = [Call.AVERAGE if call in (Call.WEIGH, Call.TERMS) else call for call in calls]
            fix = CURES if set(calls) == {Call.NORM, Call.AVERAGE} else f"{_FIX}; for BatchNorm, {CURES}"
        others = [rank for rank, call in enumerate(calls) if call is not calls[0]]
        other = max(others, key=lambda rank: calls[rank] is Call.NORM)
        first, second = (
            self._norm_names.describe(*rows[rank, RECORD : RECORD + 2].astype(int).tolist())
            if calls[rank] is Call.NORM
            else _DESCRIPTIONS[calls[rank]]
            for rank in (0, other)
        )
        return f"worker 0 {first} where worker {other} {second.rstrip(',')}: {fix}"

    async def _gather(self, row: list[float], message: Sequence[Bytes]) -> Rows:
        if row[CALL] != Call.NEXT_STEP:  # which comes before the fetch
            self.read_postponed()
        if self.postponed and self.postponed.record:
            row = [*row, *self.postponed.record, _ENCLOSED]
        else:
            row = [*row, *self._padding, _HELD_BACK if self.postponed else _NOT_POSTPONED]
        await self.wait([self._meeting.start(row, message)])
        self._meeting.read_heads()
        await self._commit_postponed()
        return self._rows

    async def _commit_postponed(self) -> None:
        """Commit the previous batch's round once all workers have sent their statistics for it.

        While some workers are still working on that batch, the call of the others counts as `Call.END`.
        """
        states = self._postponed_states.tolist()  # for a few workers, numpy's reductions take longer
        least = min(states)
        if (postponed := self.postponed) and least == _ENCLOSED:
            self.postponed = None
            await postponed.commit(self._postponed_records)
        elif least == _NOT_POSTPONED and any(states):
            self._rows[self._postponed_states != _NOT_POSTPONED, :EXIT_CODE] = (Call.END, 0, 0, 0, 0)

    async def receive(self) -> list[Bytes]:
        """After `meet`, return the message of each worker; see `Meeting.receive`. All workers call this, or none."""
        return await self._meeting.receive(self.wait)

    async def attempt(self, work: Callable[[], Awaitable[T]]) -> T | None:
        """Await the collective `work`, and return its result; None if a worker is lost or has left its loop."""
        if self.is_aborted:
            return None
        try:
            result = await work()
        except PeerLost as lost:
            self.lost = lost
        return None if self.is_aborted else result

    # The requests of the script.

    async def call(
        self, call: Call, weight: float = 0.0, record: Sequence[float] = (), message: Sequence[Bytes] = ()
    ) -> Rows | None:
        """Run `meet`, and return its table of all workers' calls; None if a worker is lost or has left its loop."""
        return await self.attempt(lambda: self.meet(call, weight, record, message))

    async def call_layer(self, place: int, vector: Tensor) -> tuple[Rows | None, Tensor | None]:
        """Announce a synchronised BatchNorm layer by `call`; `place` is its number, negated in a backward pass.

        Returns the table of calls, and the sum of the workers' vectors if they are short enough to travel along.
        """
        is_short = vector.is_cpu and vector.dtype is torch.float64 and self.transport.is_short(vector.nbytes)
        record = [place, len(vector)]
        rows = await self.call(Call.NORM, record=record, message=[as_array(vector)] if is_short else ())
        if rows is None or not is_short or (rows[:, RECORD : RECORD + 2] != record).any():
            return rows, None
        if (messages := await self.attempt(self.receive)) is None:
            return None, None
        return rows, torch.from_numpy(np.sum([message.view(np.float64) for message in messages], axis=0))

    async def add_up(self, vector: Tensor) -> Tensor | None:
        """All-reduce a CPU `vector` after a `call`, and return the sum; None if a worker is lost or left its loop."""

        async def add() -> Tensor:
            total = vector.clone(memory_format=torch.contiguous_format)
            await self.wait([self.transport.all_reduce(total.view(-1))])
            return total

        return await self.attempt(add)

    async def exchange(self, own: Answer) -> list[Answer] | None:
        """All-gather the workers' answers; None if a worker is lost or has left its loop.

        The value of a gather is a tensor of raw bytes, which travels with the call unless it is very long. Other
        values are serialised.
        """
        is_enclosed = own.call == GATHER and own.value.nbytes <= _MOST_PART_BYTES
        message = [own.value.numpy()] if is_enclosed else []
        rows = await self.call(Call.EXCHANGE, record=[is_enclosed, own.samples, own.has_read], message=message)
        if rows is None:
            return None
        are_enclosed, samples, have_read = rows[:, RECORD : RECORD + 3].T.tolist()
        if not all(are_enclosed):
            with self.waiting():
                parts = await self.attempt(lambda: self.transport.all_gather_bytes(own.encode()))
            return None if parts is None else list(map(Answer.decode, parts))
        if (messages := await self.attempt(self.receive)) is None:
            return None
        self.gathered_samples = samples = list(map(int, samples))
        return [
            Answer(peer, GATHER, torch.from_numpy(data), own.loader, count, False, bool(has_read), {})
            for peer, data, count, has_read in zip(self.transport.peers, messages, samples, have_read, strict=True)
        ]


class DeadlockWatch:
    """Waits for collectives, and ends the job if all workers wait for each other. A short wait sends no message.

    The watchdog times only a rank's own work, since a worker may rightly wait for long, as while another evaluates. So
    a worker that has waited for `stall_timeout` keeps telling the first worker. If the first worker has waited as long,
    and keeps hearing from all others, nobody is left who could end the wait.
    """

    def __init__(self, transport: Transport, watchdog: Watchdog) -> None:
        self._transport = transport
        self._watchdog = watchdog

    async def wait(self, sources: Iterable[Waitable]) -> None:
        """Wait until all `sources` are ready. After `stall_timeout`, also take part in detecting a deadlock."""
        limit = self._watchdog.seconds
        pending = await self.wait_at_most(limit, sources)
        if pending and self._transport.rank == 0:
            await self._listen(pending)
            return
        while pending:
            self._channels[0].send_header(Header(Kind.IDLE))
            pending = await self.wait_at_most(limit * _NOTICE_INTERVAL, pending)

    async def wait_at_most(self, seconds: float, sources: Iterable[Waitable]) -> list[Waitable]:
        """Wait up to `seconds`, or without a limit for 0, and return the sources that are still not ready."""
        deadline = self._transport.clock() + seconds if seconds else None
        while sources := [source for source in sources if not source.ready]:
            if not await self._transport.wait(sources, deadline):
                break
        return sources

    async def _listen(self, pending: list[Waitable]) -> None:
        """On the first worker, wait for `pending`, and end the job if all others keep reporting that they wait too.

        The reports must last two intervals in a row, since the first notices may be left over from earlier waits.
        """
        limit = self._watchdog.seconds
        rounds = 0
        while pending := await self.wait_at_most(limit * _LISTENING_TIME, pending):
            are_waiting = [self._take_notices(channel) for channel in self._channels]
            rounds = rounds + 1 if all(are_waiting) else 0
            if rounds == 2:
                self._watchdog.end_hang(f"all workers have waited for each other for {limit:g} s")

    def _take_notices(self, channel: Channel) -> bool:
        """Receive all "still waiting" notices that have arrived on `channel`, and return whether there were any."""
        has_notice = channel.ready
        while channel.ready:
            channel.recv_header()
            channel.post_recv()
            self._transport.progress()
        return has_notice

    @cached_property
    def _channels(self) -> list[Channel]:
        """The channels for "still waiting" notices: from the first worker to all others, or from another to it."""
        transport = self._transport
        if transport.rank:
            return [transport.channel(transport.peers[0], tags.LONG_WAITS, HEADER_BYTES)]
        channels = [transport.channel(peer, tags.LONG_WAITS, HEADER_BYTES) for peer in transport.peers[1:]]
        for channel in channels:
            channel.post_recv()
        return channels
