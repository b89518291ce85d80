"""How encoded updates travel among M workers and become one vector, on any device.

With S bytes for an encoded update and D for a dense one, a worker sends in a round:

    gathered   (M - 1) S          every worker gets all updates
    sliced     2 (M - 1) / M S    worker j gets slice j of all updates, merges them, and sends all the encoded result
    summed     2 (M - 1) / M D    every worker decodes its own update, and an all-reduce adds these up

A sliced mean is encoded twice. With the shares b_i of the samples, the decoded updates q_i, and a residual r_j:

    z_j = sum b_i q_i[slice j] + r_j;  all get C(z_j);  r_j = z_j - C(z_j)

C is the codec's `for_means`. Worker j decodes C(z_j) as the others do, so all end with the same bits.

The mean of `fp16` or `bf16` keeps its type, and has a residual only with `--error-feedback`. The mean of `bins` or
`qsgd` from 4 bits on is `bins` of as many bits, and that of `topk` is `bins:bits=8`. With `sign` or up to 3 bits, the
mean is scaled so that the step keeps its length, and takes a tenth of the residual in each round. Residuals restart at
0 on a resume with another number of workers. Scales add 4 bytes for each tensor and slice, and statistics about 100
bytes for each worker.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from nnlo.algos.base import State, Update, UpdateInfo
from nnlo.algos.voting import Voting
from nnlo.compress import Codec, Compressor
from nnlo.compress.base import SliceableCodec
from nnlo.compress.sliced import SlicedCodec
from nnlo.roles.compute.device_link import DeviceLink
from nnlo.roles.compute.reducers import wait_for
from nnlo.tensors.ops import flag_finite

#: Codecs need their memory aligned to so many bytes.
_ALIGNMENT = 8


class Scheme(ABC):
    """A round encodes an update into `message`, calls `send`, completes the link's exchange, and calls `merge`.

    Attributes:
        codec: Encodes this worker's update.
        message: The encoded update, uint8 of shape (codec.nbytes,). It may not be aligned.
        nbytes: What a worker sends in a round, and what it receives.
        is_mean: Whether the result is the mean weighted by samples.
        slice_compressor: Encodes the mean of this worker's slice, if there is one.
    """

    message: Tensor
    nbytes: int
    is_mean = True
    slice_compressor: Compressor | None = None

    def __init__(self, link: DeviceLink, codec: Codec[Any]) -> None:
        self.link = link
        self.codec = codec
        self._rank = link.transport.rank
        self._size = link.transport.size

    def send(self) -> None:  # noqa: B027
        """Add to the link's exchange what can travel before the samples are known."""

    @abstractmethod
    async def merge(self, vector: Tensor, samples: Sequence[int], version: int) -> Tensor:
        """See `Reducer.reduce`."""


class GatheredMean(Scheme):
    """Every worker gets all updates, and decodes them into one accumulator."""

    def __init__(self, link: DeviceLink, codec: Codec[Any]) -> None:
        super().__init__(link, codec)
        self._table = link.alloc(self._size * codec.nbytes).view(self._size, -1)
        self.message = self._table[self._rank]
        self.nbytes = _gathered_bytes(codec, self._size)

    def send(self) -> None:
        self.link.all_gather_in_place(self._table)

    async def merge(self, vector: Tensor, samples: Sequence[int], version: int) -> Tensor:
        first, *others = (rank for rank, count in enumerate(samples) if count)
        self.codec.decode(aligned(self._table[first]), vector)
        for rank in others:
            self.codec.add_decoded(aligned(self._table[rank]), vector, samples[rank] / samples[first])
        return vector.mul_(samples[first] / sum(samples)) if others else vector


class GatheredMerge(GatheredMean):
    """Every worker gets all updates, for a function `merge` that needs them whole and at once."""

    is_mean = False

    def __init__(self, link: DeviceLink, codec: Codec[Any], merge: Callable[[Sequence[Update]], Tensor]) -> None:
        super().__init__(link, codec)
        self._merge = merge
        self._decoded = [codec.room(self.message.device) for _ in range(self._size)]

    async def merge(self, vector: Tensor, samples: Sequence[int], version: int) -> Tensor:
        return self._merge(_decode_updates(self.codec, self._table, self._decoded, samples, version))


class SummedMean(Scheme):
    """An all-reduce of the decoded updates, for a codec that would send more than no codec."""

    def __init__(self, link: DeviceLink, codec: Codec[Any]) -> None:
        super().__init__(link, codec)
        self.message = link.alloc(codec.nbytes)
        self.nbytes = _summed_bytes(codec, self._size)

    async def merge(self, vector: Tensor, samples: Sequence[int], version: int) -> Tensor:
        vector.zero_()
        if own := samples[self._rank]:
            self.codec.add_decoded(self.message, vector, own / sum(samples))
        await self.link.sum(vector)
        return vector


class _Sliced(Scheme):
    """Every worker gets its slice of all updates. The results take the memory of the slices that it has sent."""

    def __init__(self, link: DeviceLink, codec: SlicedCodec) -> None:
        super().__init__(link, codec)
        self._result_codec = results = codec.for_means()
        self._slice_codec = codec.parts[self._rank]
        memory = link.alloc(max(codec.nbytes, results.nbytes))
        self.message = memory[: codec.nbytes]
        self._results = memory[: results.nbytes].view(self._size, -1)
        self._own_result = self._results[self._rank, : results.parts[self._rank].nbytes]
        self._incoming = link.alloc(codec.nbytes).view(self._size, -1)
        self._slices = self._incoming[:, : self._slice_codec.nbytes]
        self.nbytes = _sliced_bytes(codec)

    def send(self) -> None:
        self.link.all_to_all(self.message.view(self._size, -1), self._incoming)

    def decode_results(self, out: Tensor) -> Tensor:
        """Decode the results of all workers into `out`, once the link's exchange is complete."""
        self._result_codec.decode(self._results, out)
        return out


class SlicedMean(_Sliced):
    """The mean of the module's docstring. It has a residual with `feedback`, or if its codec needs one."""

    slice_compressor: Compressor

    def __init__(self, link: DeviceLink, codec: SlicedCodec, feedback: bool, seed: int) -> None:
        super().__init__(link, codec)
        own = self._result_codec.parts[self._rank]
        device = self.message.device
        self.slice_compressor = Compressor(own, feedback or own.needs_feedback, seed, device=device, in_place=True)

    async def merge(self, vector: Tensor, samples: Sequence[int], version: int) -> Tensor:
        self.send_mean(vector, samples)
        await self.link.complete()
        return self.decode_results(vector)

    def send_mean(self, vector: Tensor, samples: Sequence[int]) -> None:
        """Add the mean of this worker's slice to the link's exchange; overwrites that slice of `vector`."""
        self.link.all_gather_in_place(self.encode_mean(self._result_codec.split(vector)[self._rank], samples))

    def encode_mean(self, room: Tensor | None, samples: Sequence[float]) -> Tensor:
        """Encode the mean of this worker's slice, computed in `room` or in new memory; returns the table to gather."""
        mean = self._slice_codec.room(self.message.device) if room is None else room
        mean.zero_()
        total = sum(samples)
        for row, count in zip(self._slices, samples, strict=True):
            if count:
                self._slice_codec.add_decoded(row, mean, count / total)
        if not mean.is_cpu:
            self.slice_compressor.encode_if(flag_finite(mean), mean, self._own_result)
        elif not self.slice_compressor.encode(mean, self._own_result):  # it overflows with the residual
            self.slice_compressor.encode(mean.zero_(), self._own_result)
        return self._results


class SlicedMerge(_Sliced):
    """Every worker merges one slice as `algorithm` does with its `state`; the result is that of `GatheredMerge`."""

    is_mean = False

    def __init__(self, link: DeviceLink, codec: SlicedCodec, algorithm: Voting, state: State) -> None:
        super().__init__(link, codec)
        self._algorithm = algorithm
        self._state = state
        self._decoded = [self._slice_codec.room(self.message.device) for _ in range(self._size)]

    async def merge(self, vector: Tensor, samples: Sequence[int], version: int) -> Tensor:
        algorithm = self._algorithm
        merged: Tensor = self._state["vote"]
        own = self._result_codec.split(merged)[self._rank]
        algorithm.merge_slice(_decode_updates(self._slice_codec, self._slices, self._decoded, samples, version), own)
        skipped = 0  # the random draws of the workers before this one
        if algorithm.draws_in_merge:
            own_draws = torch.tensor([algorithm.count_draws(own)], device="cpu")
            draws = torch.zeros(self._size, 1, dtype=torch.int64, device="cpu")
            await wait_for(self.link.transport, self.link.transport.all_gather(own_draws, draws))
            skipped = int(draws[: self._rank].sum())
        algorithm.finish_slice(own, skipped, self._state)
        self._slice_codec.encode(own, self._own_result, {})
        self.link.all_gather_in_place(self._results)
        await self.link.complete()
        return self.decode_results(merged)


def choose_mean(link: DeviceLink, codec: Codec[Any], feedback: bool, seed: int) -> Scheme:
    """The scheme that sends the least for the mean of updates that `codec` encodes."""
    workers = link.transport.size
    summed = _summed_bytes(codec, workers)
    if (sliced := slice_if_cheaper(codec, workers)) and _sliced_bytes(sliced) < summed:
        return SlicedMean(link, sliced, feedback, seed)
    if _gathered_bytes(codec, workers) <= summed:
        return GatheredMean(link, codec)
    return SummedMean(link, codec)


def slice_if_cheaper(codec: Codec[Any], workers: int) -> SlicedCodec | None:
    """The codec for a slice for each worker; None unless slices send less than an all-gather.

    Two workers always gather, which takes one step instead of two and encodes only once.
    """
    if not (isinstance(codec, SliceableCodec) and 2 < workers <= codec.layout.numel):
        return None
    sliced = SlicedCodec.of(codec, workers)
    return sliced if _sliced_bytes(sliced) < _gathered_bytes(codec, workers) else None


def aligned(memory: Tensor) -> Tensor:
    """`memory`, or a copy of it if it is not aligned as codecs need it."""
    return memory.clone() if memory.storage_offset() % _ALIGNMENT else memory


def _gathered_bytes(codec: Codec[Any], workers: int) -> int:
    return (workers - 1) * codec.nbytes


def _sliced_bytes(codec: SlicedCodec) -> int:
    return (len(codec.parts) - 1) * (codec.row_bytes + codec.for_means().row_bytes)


def _summed_bytes(codec: Codec[Any], workers: int) -> int:
    return round(2 * (workers - 1) / workers * codec.layout.numel * codec.layout.dtype.itemsize)


def _decode_updates(
    codec: Codec[Any], rows: Tensor, vectors: Sequence[Tensor], samples: Sequence[int], version: int
) -> list[Update]:
    """The updates of the workers that have samples, decoded from their `rows` into their `vectors`."""
    updates = []
    for rank, count in enumerate(samples):
        if count:
            codec.decode(aligned(rows[rank]), vectors[rank])
            updates.append(Update(vectors[rank], UpdateInfo(rank + 1, version, 0, count)))
    return updates
