"""What the workers of `allreduce` do together while their loops have a batch: above all, average `.grad`.

Every call begins with one allgather of the same form, in which each worker says what it is about to do. So none waits
for what never comes. If a worker is lost or leaves its loop, the turn is void: calls give each worker's own values.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Sequence
from enum import IntEnum
from typing import Any, TypeVar

import torch
from torch import Tensor

from nnlo.comm.base import CollectiveTransport
from nnlo.errors import PeerLost, TrainingError
from nnlo.roles.loop.engine import LoopEngine
from nnlo.roles.peers.device_link import DeviceLink
from nnlo.roles.peers.reducers import Exchange, Reducer, Sum, wait_for
from nnlo.tensors.ops import divide_by_samples, multiply_by_samples
from nnlo.training.loop.handover import Loop

T = TypeVar("T")


class Call(IntEnum):
    """What a worker is about to do."""

    PEEK = 0  # tell whether it has a batch
    WEIGH = 1  # tell the weight of a backward pass in advance
    AVERAGE = 2
    EXCHANGE = 3
    SUM = 4
    END = 5  # ask for the next batch
    LEAVE = 6  # leave the epoch


_DESCRIPTIONS = {
    Call.WEIGH: "calls run.backward() within no_sync() or after gather()",
    Call.AVERAGE: "calls run.backward()",
    Call.EXCHANGE: "calls run.mean(), run.gather() or a SyncBatchNorm",
    Call.SUM: "differentiates the result of run.gather()",
}


class TurnCollectives(Exchange):
    """The collectives that a user's loop calls during a batch: averaging gradients, and exchanging values.

    The end of a round has nothing left to combine or to reject: the loop has stepped by then.

    Args:
        transport: The group of workers.
        loop: This worker's loop.
        engine: Its engine.
        add_up: Sums a vector on the workers' devices.
        link: The way of such sums, unless they are on the CPU and go by the transport.
        codec: Averages with the job's codec, if it has one.
        record_size: The most numbers that `meet` is given.

    Attributes:
        changes_gradients: Whether `average` does anything.
        lost: The error, if a worker has been lost in this turn.
    """

    def __init__(
        self,
        transport: CollectiveTransport,
        loop: Loop,
        engine: LoopEngine,
        add_up: Sum,
        link: DeviceLink | None,
        codec: Reducer | None,
        record_size: int,
    ) -> None:
        self.transport = transport
        self._loop = loop
        self._engine = engine
        self._gradients = engine.gradients
        self._add_up = add_up
        self._link = link
        self._codec = codec
        self._averaging = None if link or codec else transport.averaging
        vector = self._gradients.vector
        self._is_fused = self._averaging is not None and not self._averaging.uses_slices(vector.nbytes)
        self._padding = [0.0] * record_size
        self._row = torch.zeros(2 + record_size, dtype=torch.float64)
        self.table = torch.zeros(transport.size, 2 + record_size, dtype=torch.float64)
        if codec:
            self._mean_bytes = codec.bytes_up
        else:
            self._mean_bytes = round(2 * (1 - 1 / transport.size) * vector.nbytes)
        self.changes_gradients = transport.size > 1 or codec is not None
        self.bytes_up = self.bytes_down = 0
        self.lost: PeerLost | None = None

    async def meet(self, call: Call, weight: float = 0.0, record: Sequence[float] = ()) -> list[list[float]]:
        """Gather every worker's weight, call and record, as a row each. A short gradient is averaged on the way."""
        transport = self.transport
        row = [weight, call, *record, *self._padding[len(record) :]]
        if transport.size == 1:
            self.table.numpy()[0] = row
        elif self._is_fused and self._averaging:
            vector = self._gradients.vector
            await wait_for(transport, self._averaging.gather_and_average(row, self.table, vector, weight))
        else:
            self._row.numpy()[:] = row
            await wait_for(transport, transport.all_gather(self._row, self.table))
        rows: list[list[float]] = self.table.tolist()
        return rows

    def check_calls(self, rows: Sequence[Sequence[float]]) -> bool:
        """Whether all workers make the same call. Raises TrainingError if not, unless one leaves its loop."""
        calls = [row[1] for row in rows]
        if min(calls) == max(calls):
            return True
        if Call.LEAVE in calls:
            return False
        other = next(rank for rank, call in enumerate(calls) if call != calls[0])
        first, second = (_DESCRIPTIONS.get(Call(int(calls[rank])), "asks for the next batch") for rank in (0, other))
        raise TrainingError(
            f"worker 0 {first} where worker {other} {second}: in --mode allreduce, make the same calls on all "
            "workers; to leave a batch out, give run.backward() samples=0"
        )

    async def _call(
        self, call: Call, weight: float, record: Sequence[float], then: Callable[[list[list[float]]], Awaitable[T]]
    ) -> T | None:
        """Meet the other workers, then await `then` with their rows and return its result; None if the turn is void."""
        turn = self._loop.turn
        if turn.is_void:
            return None
        with self._engine.waiting():
            try:
                rows = await self.meet(call, weight, record)
                if self.check_calls(rows):
                    return await then(rows)
            except PeerLost as lost:
                self.lost = lost
        turn.is_void = True
        return None

    # The requests of the loop.

    async def weigh(self, weight: float) -> float:
        """The factor for this worker's gradient that makes the plain mean over all workers a mean by `weight`."""

        async def divide(rows: list[list[float]]) -> float:
            total = sum(row[2] for row in rows)
            return weight * len(rows) / total if total else 0.0

        factor = await self._call(Call.WEIGH, 0.0, [weight], divide)
        return 1.0 if factor is None else factor

    async def average(self, weight: float) -> None:
        """Replace `.grad` by its mean over the workers, by their `weight`. An inf or nan on one reaches all."""
        gradients = self._gradients
        missing = gradients.pack()

        async def reduce(rows: list[list[float]]) -> None:
            weights: list[Any] = [row[0] for row in rows]
            if not any(weights):
                return
            self.bytes_up = self.bytes_down = self.bytes_up + self._mean_bytes
            if self._codec:
                await self._average_encoded(self._codec, weights, missing if weight else None)
                return
            if self._averaging is None:
                await self._add_up(multiply_by_samples(gradients.vector, weights[self.transport.rank]))
                divide_by_samples(gradients.vector, sum(weights))
            elif not self._is_fused:
                await wait_for(self.transport, self._averaging.average(gradients.vector, weights))
            candidates = missing if weight else range(len(gradients.parameters))
            gradients.unpack(gradients.find_marked(candidates))

        await self._call(Call.AVERAGE, weight, (), reduce)

    async def _average_encoded(self, codec: Reducer, weights: list[Any], missing: list[int] | None) -> None:
        """Average with a codec. That keeps neither missing gradients nor inf and nan, so workers gather flags too."""
        transport = self.transport
        vector = self._gradients.vector
        own = torch.zeros(1 + len(self._gradients.parameters), dtype=torch.uint8)
        if missing is None:
            codec.submit_empty(vector)
        else:
            own[:-1] = 1
            own[missing] = 0
            own[-1] = not codec.submit(vector, vector[:0], weights[transport.rank])
        table = own.repeat(transport.size, 1)
        for source in [*codec.started, transport.all_gather(own, table)]:
            await wait_for(transport, source)
        if self._link:
            self._link.finish()
        *are_present, is_spoilt = table.any(0).tolist()
        if is_spoilt:
            vector.fill_(math.nan)
        else:
            vector.copy_(await codec.reduce(vector, weights, 0))
        self._gradients.unpack({index for index, is_present in enumerate(are_present) if not is_present})

    async def exchange(self, data: bytes) -> list[bytes]:
        """Gather the `data` of all workers; only this worker's own if the turn is void."""
        parts = await self._call(Call.EXCHANGE, 0.0, (), lambda rows: self.transport.all_gather_bytes(data))
        return parts or [data]

    async def sum(self, vector: Tensor) -> None:
        """Replace `vector`, which is contiguous, by its sum over the workers."""
        await self._call(Call.SUM, 0.0, (), lambda rows: self._add_up(vector))

    # At the end of a round.

    def may_apply(self, merged: Tensor) -> bool:
        return True

    def set_lr_factor(self, factor: float) -> None:
        if self._codec:
            self._codec.set_lr_factor(factor)

    def state_dict(self) -> tuple[dict[str, Any], dict[str, Any]]:
        return self._codec.state_dict() if self._codec else ({}, {})

    def load_state_dict(self, own: dict[str, Any], replicated: dict[str, Any]) -> None:
        if self._codec:
            self._codec.load_state_dict(own, replicated)
