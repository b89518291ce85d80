"""The collectives within a step of `fit`: gathers, their backward passes, and the sums of layers that need all samples.

If a worker is lost, they raise `PeerLost` like any other collective of the round.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from enum import IntEnum
from itertools import compress
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from nnlo.comm.base import CollectiveTransport, Waitable
from nnlo.comm.meeting import open_meeting
from nnlo.comm.sum_sizes import MOST_GATHERED_BYTES
from nnlo.comm.torch_group import TorchGroup
from nnlo.errors import TrainingError
from nnlo.runtime.accelerator import use_stream
from nnlo.tensors.gather.messages import (
    pack_parts,
    read_flags,
    read_gradients,
    read_message,
    write_gradients,
    write_part,
)
from nnlo.tensors.gather.parts import Part
from nnlo.tensors.gather.rows import Parts
from nnlo.tensors.rows import Bytes, as_array

#: A number names each call. Layer i, from 1, makes call i forwards and -i backwards; the other calls are fractions.
GATHER = 0.25
GATHER_BACKWARD = 0.375
MEAN = 0.5
WEIGHTS = 0.75
LOSS_SCALE = 0.875
TERMS = 0.625
#: What a worker says in the place of a call: that it only follows the others, or that it is done with its calls.
_FOLLOW = 0.0
_END = 0.125
#: The columns of a meeting: the call, the weight of the worker's part, its size, and the limit for all parts.
_CALL, _WEIGHT, _BYTES, _MOST_BYTES = range(4)
#: The all-reduce of a call begins with five sums: of 1, of its number, of its length, and of their squares.
#: A sixth counts the workers that ask to start a bucket instead, and a seventh the workers whose vector is on a device.
_HEAD_NUMBERS = 7
_ASKING = 5
_ON_DEVICE = 6
_MISMATCH = (
    "workers are at different BatchNorm layers or calls of nnlo.gather(): run the same ones for every part of a batch"
)


class CallsDiffer(TrainingError):
    """The workers of a step make different calls. All of them get this error from the same collective."""


class NextAction(IntEnum):
    """How a step goes on after the workers have compared their losses. The highest that any worker asks for holds."""

    DONE = 0
    SUM = 1  # they add up divisors on their devices or, if some only follow, compare again
    TRY = 2  # they try a new form of the loss, and compare again
    WHOLE = 3  # the first of them computes this batch whole
    GIVE_UP = 4  # one worker computes this batch and all later batches whole


class _CallSum(NamedTuple):
    """A call, the number of workers that have made it, and the sum of their vectors. Without callers, all are done."""

    call: float
    callers: float
    total: Tensor | None = None


class StepCalls:
    """The calls of a step, each of which is one `Meeting` of the workers unless its tensors are long.

    A worker that has no samples, or whose step has ended, follows the calls of the others until all are done.
    `most_bytes` is as for `open_meeting`.

    Attributes:
        has_followers: Whether some worker has only followed the last call.
        next_action: The outcome of the last `compare`, also on the workers that have only followed it.
        has_given_up: Whether `next_action` has ever been `NextAction.GIVE_UP`.
    """

    def __init__(self, workers: CollectiveTransport, most_bytes: int = MOST_GATHERED_BYTES) -> None:
        self._workers = workers
        self.rank = workers.rank
        self._meeting = open_meeting(workers, _MOST_BYTES + 1, most_bytes)
        self._are_callers: list[bool] = []
        self.has_followers = False
        self.next_action = NextAction.DONE
        self.has_given_up = False

    def list_callers(self) -> list[int]:
        """The ranks that have made the last gather, and not only followed it."""
        return list(compress(range(self._workers.size), self._are_callers))

    @property
    def is_first_caller(self) -> bool:
        return self.rank == self.list_callers()[0]

    async def add_up(self, call: float, vector: Tensor) -> Tensor:
        """The sum of the workers' vectors, in float64. Raises CallsDiffer on all of them if their calls differ."""
        await self._meet(call, [as_array(vector.double())])
        vectors = [message.view(np.float64) for message in compress(await self._receive(), self._are_callers)]
        if len(set(map(len, vectors))) > 1:
            raise CallsDiffer(_MISMATCH)
        return torch.from_numpy(np.sum(vectors, axis=0))

    async def compare(self, next_action: NextAction, message: Bytes) -> list[Bytes]:
        """Ask for a `next_action`, and return the messages of all workers that do not only follow."""
        await self._meet(TERMS, [message], next_action)
        return list(compress(await self._receive(), self._are_callers))

    async def follow_comparisons(self) -> None:
        """Follow the other workers' calls of `compare` in a step that makes no other calls."""
        await self.follow_one()
        while self.next_action in (NextAction.SUM, NextAction.TRY) and any(self._are_callers):
            await self.follow_one()

    async def gather(self, part: Part, weight: float, most_bytes: float) -> Parts | None:
        """The parts of all workers, whose shapes may differ; None on all of them if the parts are too large.

        `most_bytes` is the size above which the parts of a batch are not sent.
        """
        message = write_part(part)
        await self._meet(GATHER, [message] if len(message) <= most_bytes else (), weight, len(message), most_bytes)
        return None if self._is_too_large else await self._receive_parts(part)

    async def follow_gather(self, dummy: Part) -> Parts | None:
        """Take part in the gather that the other workers call next, with a batch that does not count.

        Returns the others' parts if they have lists of samples, since this worker's backward pass then has to
        make the calls for their tensors. Otherwise returns None.
        """
        if await self._meet(_FOLLOW) != GATHER or self._is_too_large:
            await self._join_call()
            return None
        parts = await self._receive_parts(dummy)
        return parts if parts.can_join and parts.joining.joins_items else None

    async def _receive_parts(self, own: Part) -> Parts:
        received = zip(await self._receive(), self._are_callers, strict=True)
        messages = [read_message(data if is_caller else data[:0]) for data, is_caller in received]
        return pack_parts(messages, self._workers.rank, self._read_weights(), own.memory)

    async def exchange_gradients(self, rows: Tensor, flags: list[bool], scale: float) -> tuple[Tensor, list[bool]]:
        """See `Backflow.exchange`. The result allows for `scale`, by which this worker's gradient is later multiplied.

        With a `scale` of 0, the worker sends only its flags, and gets its own `rows` back.
        """
        await self._meet(GATHER_BACKWARD, write_gradients(flags, rows if scale else None), scale)
        messages = await self._receive()
        flags = read_flags(list(compress(messages, self._are_callers)), len(flags))
        if not scale:
            return rows, flags
        factors = [other / scale for other in self._read_weights()]
        return read_gradients(messages, factors, len(flags), rows), flags

    async def follow(self) -> Tensor | None:
        """Take part in the calls of the other workers until they are done; returns the mean of what they `end` with."""
        while (result := await self.follow_one()).callers:
            if result.call == _END and result.total is not None:
                return result.total / result.callers
        return None

    async def may_start_bucket(self) -> bool:
        """Whether the others will start their next bucket too, before they wait for this worker in another call."""
        return not self.has_followers

    async def follow_one(self) -> _CallSum:
        """Take part in the next call of the other workers, without adding to it."""
        call = await self._meet(_FOLLOW)
        await self._join_call()
        return _CallSum(call, sum(self._are_callers))

    # The last call of a round.

    def start_end(self, message: Sequence[Bytes], weight: float) -> Waitable:
        """Start to tell the others that this worker is done, and to send all of them `message` and `weight`."""
        self._last_words = [_END, weight, 0, math.inf], message
        return self._meeting.start(*self._last_words)

    async def finish_end(self) -> tuple[list[Bytes], list[float]]:
        """After the wait for `start_end`, follow the others until all are done; returns their messages and weights."""
        self._compare_calls()
        while set(self._meeting.heads[:, _CALL].tolist()) != {_END}:
            await self._join_call()
            await self._wait([self._meeting.start(*self._last_words)])
            self._compare_calls()
        return await self._receive(), self._meeting.heads[:, _WEIGHT].tolist()

    # The meeting.

    async def _meet(
        self,
        call: float,
        message: Sequence[Bytes] = (),
        weight: float = 0,
        nbytes: int = 0,
        most_bytes: float = math.inf,
    ) -> float:
        """Meet the other workers, and return the call that is made; `_FOLLOW` if nobody makes any."""
        await self._wait([self._meeting.start([call, weight, nbytes, most_bytes], message)])
        return self._compare_calls()

    def _compare_calls(self) -> float:
        self._meeting.read_heads()
        calls = self._meeting.heads[:, _CALL].tolist()
        self._are_callers = [call not in (_FOLLOW, _END) for call in calls]
        made = set(compress(calls, self._are_callers))
        self.has_followers = bool(made) and not all(self._are_callers)
        if len(made) > 1:
            raise CallsDiffer(_MISMATCH)
        if TERMS in made:
            self.next_action = NextAction(int(max(self._read_weights())))
            self.has_given_up |= self.next_action is NextAction.GIVE_UP
        return made.pop() if made else _FOLLOW

    def _read_weights(self) -> list[float]:
        """The weight of each worker in the last call; 0 for a worker that has only followed the call."""
        weights: list[float] = (self._meeting.heads[:, _WEIGHT] * self._are_callers).tolist()
        return weights

    @property
    def _is_too_large(self) -> bool:
        _, _, sizes, limits = self._meeting.heads.T.tolist()
        return bool(sum(sizes) > min(limits))

    async def _join_call(self) -> None:
        """Take part in the rest of a call that other workers have made in the last meeting."""
        if any(self._are_callers) and not self._is_too_large:
            await self._receive()

    async def _receive(self) -> list[Bytes]:
        return await self._meeting.receive(self._wait)

    async def _wait(self, sources: list[Waitable]) -> None:
        if not sources[0].ready:
            await self._workers.wait(sources)


class NormCalls(StepCalls):
    """The calls of a step with synchronised BatchNorm. Each begins with an all-reduce, in which a layer's sums travel.

    Such a step has many sums, and the size of an all-reduce does not grow with the number of workers. A vector on a
    device is then summed there: the hosts have only made sure that all are at the same layer, and wait for no device.

    Args:
        room: The length up to which a vector takes one collective. A longer vector takes a second collective.
        torch_group: Sums vectors on the devices; None if there are no such vectors.

    Attributes:
        last_call: The call that this worker has made last.
    """

    def __init__(
        self, workers: CollectiveTransport, room: int, torch_group: TorchGroup | None, device: torch.device
    ) -> None:
        super().__init__(workers)
        self._torch_group = torch_group
        self._device = device
        self._room = room
        self.last_call = _FOLLOW

    async def end(self, vector: Tensor | None = None) -> None:
        """End a step in which all workers with samples have to make the same calls. Followers get `vector`."""
        await self._call(_END, vector)

    async def may_start_bucket(self) -> bool:
        """Ask whether all workers are about to start a bucket, since this worker alone may have skipped a layer.

        A worker that is making a call instead repeats its call afterwards.
        """
        message = self._make_message()
        message[_ASKING] = 1
        await self._sum(message)
        return bool(message[_ASKING] == self._workers.size)

    def _make_message(self) -> NDArray[np.float64]:
        """Return an empty message. NumPy handles so few numbers much faster than torch, and each layer needs one."""
        return np.zeros(_HEAD_NUMBERS + self._room)

    async def add_up(self, call: float, vector: Tensor, stream: Any = None) -> Tensor:
        """Return the sum of the workers' vectors. On a device, `stream` computes `vector` and uses the sum."""
        total = (await self._call(call, vector, stream)).total
        assert total is not None
        return total

    async def gather(self, part: Part, weight: float, most_bytes: float) -> Parts | None:
        await self._call(GATHER)
        return await super().gather(part, weight, most_bytes)

    async def compare(self, next_action: NextAction, message: Bytes) -> list[Bytes]:
        await self._call(TERMS)
        return await super().compare(next_action, message)

    async def follow_gather(self, dummy: Part) -> Parts | None:
        is_meeting = (await self._call(_FOLLOW)).call in (GATHER, GATHER_BACKWARD)
        return await super().follow_gather(dummy) if is_meeting else None

    async def exchange_gradients(self, rows: Tensor, flags: list[bool], scale: float) -> tuple[Tensor, list[bool]]:
        await self._call(GATHER_BACKWARD)
        return await super().exchange_gradients(rows, flags, scale)

    async def follow_one(self) -> _CallSum:
        result = await self._call(_FOLLOW)
        return await super().follow_one() if result.call in (GATHER, GATHER_BACKWARD, TERMS) else result

    async def _call(self, call: float, vector: Tensor | None = None, stream: Any = None) -> _CallSum:
        self.last_call = call
        own_length = 0 if vector is None else len(vector)
        asking = True
        while asking:
            message = self._make_message()
            if call != _FOLLOW:
                message[:_ASKING] = 1, call, own_length, call**2, own_length**2
            if vector is not None and not vector.is_cpu:
                message[_ON_DEVICE] = 1
            elif vector is not None and own_length <= self._room:
                message[_HEAD_NUMBERS : _HEAD_NUMBERS + own_length] = vector.numpy()
            await self._sum(message)
            callers, calls, lengths, call_squares, length_squares, asking, on_device = message[:_HEAD_NUMBERS].tolist()
        self.has_followers = 0 < callers < self._workers.size
        if not callers:
            return _CallSum(_FOLLOW, 0)
        if callers * call_squares != calls**2 or not math.isclose(callers * length_squares, lengths**2, rel_tol=1e-14):
            raise CallsDiffer(_MISMATCH)
        length = round(lengths / callers)
        if on_device:
            if on_device != callers:
                raise CallsDiffer(_MISMATCH)
            with use_stream(stream):
                return _CallSum(calls / callers, callers, self._sum_on_devices(vector, length))
        total = message[_HEAD_NUMBERS : _HEAD_NUMBERS + length]
        if length > self._room:
            total = np.zeros(length)
            if vector is not None:
                total[:] = vector.numpy()
            await self._sum(total)
        return _CallSum(calls / callers, callers, torch.from_numpy(total))

    def _sum_on_devices(self, vector: Tensor | None, length: int) -> Tensor | None:
        """Queue the sum of the workers' vectors. It is in float64, since a worker that only follows knows no type."""
        assert self._torch_group is not None
        if vector is None:
            total = torch.zeros(length, dtype=torch.float64, device=self._device)
        else:
            total = vector.to(torch.float64, copy=True)
        self._torch_group.all_reduce(total).wait()  # the device does, and the host goes on
        return None if vector is None else total.to(vector.dtype)

    async def _sum(self, vector: NDArray[np.float64]) -> None:
        if self._workers.size > 1:  # else the others are lost
            await self._workers.wait([self._workers.all_reduce(torch.from_numpy(vector))])
