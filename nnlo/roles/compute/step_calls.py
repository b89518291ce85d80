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
from nnlo.tensors.gather.joining import Joining, Parts
from nnlo.tensors.gather.parts import Outline, Part, read_outlines
from nnlo.tensors.rows import align, count_message_bytes, digest_rows, list_forms, read_rows, write_rows

#: A message begins with a `_Head` in doubles. Its rows follow at a multiple of 16 bytes.
_HEAD_DOUBLES = 5
_HEAD_BYTES = 48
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


class _Head(NamedTuple):
    """The start of a message. A worker without a part sends zeros.

    Attributes:
        nbytes: The size of the message.
        digest: The `digest_rows` of the part, if all its lists hold fields.
        most_bytes: The size above which the parts of a batch are not sent.
        weight: The weight of the part.
        outline_bytes: The size of its outlines.
    """

    nbytes: float = 0
    digest: float = 0
    most_bytes: float = 0
    weight: float = 0
    outline_bytes: float = 0


class _Message(NamedTuple):
    """A worker's part as it has arrived. The `body` has the rows, and then the outlines."""

    head: _Head
    body: Tensor

    def read_outlines(self) -> list[Outline]:
        size = int(self.head.outline_bytes)
        return read_outlines(self.body.numpy()[-size:].tobytes()) if size else []


class RowGather:
    """Gives each of the `workers` the rows of all, in one collective unless the rows are many or have grown."""

    def __init__(self, workers: CollectiveTransport) -> None:
        self._workers = workers
        self._width = _HEAD_BYTES

    async def __call__(self, part: Part, weight: float, most_bytes: float) -> Parts | Obstacle:
        """The parts of all workers that have one; all meet the same obstacle, if there is one.

        Args:
            part: This worker's part.
            weight: The weight of the part.
            most_bytes: The size above which the parts of a batch are not sent.
        """
        outlines = part.write_outlines()
        like = part.pieces[0].rows
        nbytes = _HEAD_BYTES + count_message_bytes(part.tensors) + len(outlines)
        head = _Head(nbytes, digest_rows(like), most_bytes, weight, len(outlines))
        messages = await self._exchange(head, part.tensors, outlines)
        if isinstance(messages, Obstacle):
            return messages
        joining, tensors = _read_parts(list(messages.values()), part)
        if head.outline_bytes and len(set(map(digest_rows, tensors))) > 1:
            return Obstacle.SHAPES
        weights = [message.head.weight for message in messages.values()]
        return Parts(tensors, list(messages).index(self._workers.rank), weights, joining)

    async def follow(self, dummy: Part | None = None) -> Parts | None:
        """Take part without samples.

        A worker that runs the step on a `dummy` gets the others' parts, after an empty one of its own, if they have
        lists of samples. Its backward pass has to follow that of their tensors.
        """
        messages = await self._exchange(_Head(), [], b"")
        if dummy is None or isinstance(messages, Obstacle):
            return None
        if not all(message.head.outline_bytes for message in messages.values()):
            return None
        joining, tensors = _read_parts(list(messages.values()), dummy)
        if not joining.joins_items:
            return None
        return Parts([[tensor[:0] for tensor in tensors[0]], *tensors], 0, [], joining)

    async def _exchange(
        self, head: _Head, tensors: Sequence[Tensor], outlines: bytes
    ) -> dict[int, _Message] | Obstacle:
        """The messages of the workers that have a part, by their ranks."""
        table = await self._all_gather(self._width, head, tensors, outlines)
        numbers = table.numpy()[:, : 8 * _HEAD_DOUBLES].view("float64").tolist()
        heads = {rank: _Head(*own) for rank, own in enumerate(numbers) if own[0]}
        if not heads:
            return {}
        sizes, digests, limits, _, outline_sizes = zip(*heads.values(), strict=True)
        if len(set(digests)) > 1 and not all(outline_sizes):  # lists of samples may have tensors of any shapes
            return Obstacle.SHAPES
        if sum(sizes) > min(limits):
            return Obstacle.SIZE
        if (width := align(int(max(sizes)))) > self._width:
            table = await self._all_gather(width, head, tensors, outlines)
            if table.numel() <= _MOST_EAGER_BYTES:
                self._width = width
        return {rank: _Message(own, table[rank, _HEAD_BYTES : int(own.nbytes)]) for rank, own in heads.items()}

    async def _all_gather(self, width: int, head: _Head, tensors: Sequence[Tensor], outlines: bytes) -> Tensor:
        """The messages of all workers. Those that are longer than `width` have only their heads."""
        workers = self._workers
        message = torch.zeros(width, dtype=torch.uint8, device="cpu")
        message.numpy()[: 8 * _HEAD_DOUBLES].view("float64")[:] = head
        if 0 < (end := int(head.nbytes)) <= width:
            write_rows(tensors, message[_HEAD_BYTES:])
            message.numpy().data[end - len(outlines) : end] = outlines
        if workers.size == 1:  # the others are lost
            return message[None]
        table = torch.empty(workers.size, width, dtype=torch.uint8, device="cpu")
        await workers.wait([workers.all_gather(message, table)])
        return table


def _read_parts(messages: Sequence[_Message], own: Part) -> tuple[Joining, list[list[Tensor]]]:
    """How the parts are joined, and the packed tensors of each. Without outlines, a part has the forms of `own`."""
    outlines = [message.read_outlines() for message in messages]
    joining = Joining(outlines, own.memory)
    own_forms = list_forms(own.pieces[0].rows)
    parts = []
    for message, pieces in zip(messages, outlines, strict=True):
        forms = [(slot.dtype, slot.shape) for outline in pieces for slot in outline.slots] if pieces else own_forms
        parts.append(joining.pack(pieces, read_rows(message.body, forms)))
    return joining, parts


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

    async def gather(self, part: Part, weight: float, most_bytes: float) -> Parts | Obstacle:
        """See `RowGather`."""
        await self._call(GATHER, torch.zeros(0, device="cpu"))
        return await self._rows(part, weight, most_bytes)

    async def follow_gather(self, dummy: Part) -> Parts | None:
        """Take part in the gather that the other workers call next. See `RowGather.follow`."""
        result = await self._call(None, torch.zeros(0, device="cpu"))
        return await self._rows.follow(dummy) if result.call == GATHER else None

    async def follow_one(self) -> _CallSum:
        """Take part in the next call of the other workers, without adding to it."""
        result = await self._call(None, torch.zeros(0, device="cpu"))
        if result.call == GATHER:
            await self._rows.follow()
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
