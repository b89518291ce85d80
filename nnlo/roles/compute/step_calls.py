"""The collectives within a step: the rows of a global batch for its loss, and the sums of layers that need all samples.

If a worker is lost, they raise `PeerLost` like any other collective of the round.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from enum import Enum
from typing import NamedTuple

import torch
from torch import Tensor

from nnlo.comm.base import CollectiveTransport
from nnlo.errors import TrainingError
from nnlo.tensors.rows import Parts, count_message_bytes, digest_rows, read_rows, write_rows

#: A message of rows begins with four doubles: its size, its digest, the most bytes of all messages, and its weight.
_HEAD_BYTES = 32
#: Up to this size for all workers together, rows travel with their head. Larger ones follow if they can be joined.
_MOST_EAGER_BYTES = 2 << 20

#: The calls besides those of layers: the layer of number i, from 1, makes the call i forwards and -i backwards.
GATHER = 0.25
GATHER_BACKWARD = 0.375
GATHER_USED = 0.625
COUNTS = 0.5
WEIGHTS = 0.75
#: A call begins with five sums: of 1, of its number, of its length, and of their squares.
_HEAD_NUMBERS = 5


class Obstacle(Enum):
    """Why the parts of a batch were not joined."""

    SHAPES = "the workers' tensors differ in more than their first axis"
    SIZE = "the tensors of the global batch are too large"


class _CallSum(NamedTuple):
    """A call, the number of workers that have made it, and the sum of their vectors. Without callers, all are done."""

    call: float
    callers: float
    total: Tensor


class RowGather:
    """Gives each of the `workers` the rows of all, in one collective unless the rows are many or have grown."""

    def __init__(self, workers: CollectiveTransport) -> None:
        self._workers = workers
        self._width = _HEAD_BYTES

    async def __call__(
        self, tensors: Sequence[Tensor] | None, weight: float = 1.0, most_bytes: float = math.inf
    ) -> Parts | Obstacle | None:
        """The parts of all workers that have one; all meet the same obstacle, if there is one.

        Args:
            tensors: This worker's part. A worker without a part gives None, and gets None.
            weight: The weight of the part.
            most_bytes: The size above which the parts of a batch are not sent.
        """
        head = [0.0] * 4
        if tensors is not None:
            head = [_HEAD_BYTES + count_message_bytes(tensors), digest_rows(tensors), most_bytes, weight]
        table = await self._all_gather(self._width, head, tensors)
        heads = table.numpy()[:, :_HEAD_BYTES].view("float64").tolist()
        ranks = [rank for rank, (nbytes, *_) in enumerate(heads) if nbytes]
        if not ranks:
            return None
        sizes, digests, limits, weights = zip(*(heads[rank] for rank in ranks), strict=True)
        if len(set(digests)) > 1:
            return None if tensors is None else Obstacle.SHAPES
        if sum(sizes) > min(limits):
            return None if tensors is None else Obstacle.SIZE
        if (width := int(max(sizes))) > self._width:
            table = await self._all_gather(width, head, tensors)
            if table.numel() <= _MOST_EAGER_BYTES:
                self._width = width
        if tensors is None:
            return None
        parts = [read_rows(table[rank, _HEAD_BYTES:], tensors) for rank in ranks]
        return Parts(parts, ranks.index(self._workers.rank), weights)

    async def _all_gather(self, width: int, head: Sequence[float], tensors: Sequence[Tensor] | None) -> Tensor:
        """The messages of all workers. Those that are longer than `width` have only their heads."""
        workers = self._workers
        message = torch.zeros(width, dtype=torch.uint8, device="cpu")
        message.numpy()[:_HEAD_BYTES].view("float64")[:] = head
        if tensors is not None and head[0] <= width:
            write_rows(tensors, message[_HEAD_BYTES:])
        if workers.size == 1:  # the others are lost
            return message[None]
        table = torch.empty(workers.size, width, dtype=torch.uint8, device="cpu")
        await workers.wait([workers.all_gather(message, table)])
        return table


class StepCalls:
    """The calls of a step that pauses any number of times. Each is a sum, whose size does not grow with the workers.

    A worker that has no samples, or whose step has ended, adds zeros until all are done.

    Args:
        workers: All workers.
        rows: Their `RowGather`.
        room: The length up to which a vector takes one collective. A longer vector takes a second collective.

    Attributes:
        has_followers: Whether some worker has only followed the last call.
    """

    def __init__(self, workers: CollectiveTransport, rows: RowGather, room: int) -> None:
        self._workers = workers
        self._rows = rows
        self._room = room
        self.has_followers = False

    async def add_up(self, call: float, vector: Tensor) -> Tensor:
        """The sum of the workers' vectors, in float64. Raises TrainingError on all of them if their calls differ."""
        return (await self._call(call, vector)).total

    async def gather(self, tensors: Sequence[Tensor], weight: float, most_bytes: float) -> Parts | Obstacle | None:
        """See `RowGather`."""
        await self._call(GATHER, torch.zeros(0, device="cpu"))
        return await self._rows(tensors, weight, most_bytes)

    async def follow_one(self) -> _CallSum:
        """Take part in the next call of the other workers, without adding to it."""
        result = await self._call(None, torch.zeros(0, device="cpu"))
        if result.call == GATHER:
            await self._rows(None)
        return result

    async def follow(self) -> dict[float, Tensor]:
        """Take part in the calls of the other workers until they are done; returns the mean of each call's vectors."""
        means = {}
        while (result := await self.follow_one()).callers:
            means[result.call] = result.total / result.callers
        return means

    async def _call(self, call: float | None, vector: Tensor) -> _CallSum:
        message = torch.zeros(_HEAD_NUMBERS + self._room, dtype=torch.float64, device="cpu")
        if call is not None:
            message.numpy()[:_HEAD_NUMBERS] = 1, call, len(vector), call**2, len(vector) ** 2
        if len(vector) <= self._room:
            message[_HEAD_NUMBERS : _HEAD_NUMBERS + len(vector)] = vector
        await self._sum(message)
        callers, calls, lengths, call_squares, length_squares = message[:_HEAD_NUMBERS].tolist()
        self.has_followers = 0 < callers < self._workers.size
        if not callers:
            return _CallSum(0, 0, vector)
        if callers * call_squares != calls**2 or not math.isclose(callers * length_squares, lengths**2, rel_tol=1e-14):
            raise TrainingError(
                "workers are at different BatchNorm layers or calls of nnlo.gather(): run the same ones for every "
                "part of a batch"
            )
        length = round(lengths / callers)
        total = message[_HEAD_NUMBERS : _HEAD_NUMBERS + length]
        if length > self._room:
            total = torch.zeros(length, dtype=torch.float64, device="cpu")
            total[: len(vector)] = vector
            await self._sum(total)
        return _CallSum(calls / callers, callers, total)

    async def _sum(self, vector: Tensor) -> None:
        if self._workers.size > 1:  # else the others are lost
            await self._workers.wait([self._workers.all_reduce(vector)])
