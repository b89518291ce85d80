"""Combines the updates of a collective's workers into one vector that each of them gets."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from nnlo.algos import CollectiveAlgorithm, Lineage, Place, Update
from nnlo.algos.base import State
from nnlo.comm.base import Averaging, Transport, Waitable
from nnlo.compress import Compressor, Reduction
from nnlo.roles.peers.buckets import Buckets
from nnlo.roles.peers.stats import RoundStats, StatsAllGather
from nnlo.tensors.flat import Layout, finite
from nnlo.tensors.ops import mean_of, weighted


class Reducer(ABC):
    """A way to combine updates; `bytes_up` and `bytes_down` are what a rank sends and receives in a round."""

    bytes_up: int
    bytes_down: int
    #: What `counts` or `idle` has started, so that it takes place together with the exchange of records.
    started: Sequence[Waitable] = ()
    #: Whether this rank has put values into them that are not finite, so that the round is lost for all.
    spoils = False

    def begin(self, samples: int) -> None:  # noqa: B027
        """Called before the gradient of a batch is computed."""

    def counts(self, vector: Tensor, buffers: Tensor, samples: int) -> bool:
        """Whether this rank's update counts: its vector, which is final now, and its float buffers must be finite.

        samples: the number behind the update. The vector may be overwritten.
        """
        return finite(vector) and finite(buffers)

    def idle(self, vector: Tensor) -> None:  # noqa: B027
        """Called instead of `counts` if this rank has no update in this round; `vector` may be overwritten."""

    def tell(self, round: StatsAllGather, told: RoundStats) -> list[Waitable]:
        """Start to exchange the records; returns all that has to be ready for `reduce`."""
        return [round.tell(told), *self.started]

    @abstractmethod
    async def reduce(self, vector: Tensor, samples: Sequence[int], version: int) -> Tensor:
        """Combine the vectors of all ranks into one, shape (n,); `vector`, which `counts` was given, is overwritten.

        samples: the number behind each rank's vector, not all 0; a vector with none is left out.
        """

    def dropped(self) -> None:  # noqa: B027
        """The combined vector was not finite and is not applied."""

    def scale(self, factor: float) -> None:  # noqa: B027
        """Set the factor of the learning rate that vectors are applied with."""

    def close(self) -> None:  # noqa: B027
        """Remove any hooks from the module."""

    def state_dict(self) -> tuple[dict[str, Any], dict[str, Any]]:
        """The state that lasts from one round to the next: this rank's own, and what is the same on all ranks."""
        return {}, {}

    def load_state_dict(self, own: dict[str, Any], alike: dict[str, Any]) -> None:  # noqa: B027
        """Restore that state; `own` is empty on a rank that starts anew."""


class AllReduceMean(Reducer):
    """The mean weighted by samples, computed by an allreduce."""

    def __init__(self, transport: Transport, layout: Layout) -> None:
        self._transport = transport
        share = (transport.size - 1) / transport.size
        self.bytes_up = self.bytes_down = round(2 * share * layout.numel * layout.dtype.itemsize)

    def counts(self, vector: Tensor, buffers: Tensor, samples: int) -> bool:
        good = super().counts(vector, buffers, samples)
        self._start(vector, samples if good else 0)
        return good

    def idle(self, vector: Tensor) -> None:
        self._start(vector, 0)

    def _start(self, vector: Tensor, samples: int) -> None:
        self.started = [self._transport.allreduce(weighted(vector, samples))]

    async def reduce(self, vector: Tensor, samples: Sequence[int], version: int) -> Tensor:
        return mean_of(vector, sum(samples))


class SharedMemoryMean(AllReduceMean):
    """The same mean, if the ranks can compute it in one go, each of them a part, once all know the samples."""

    def __init__(self, transport: Transport, layout: Layout, averaging: Averaging) -> None:
        super().__init__(transport, layout)
        self._averaging = averaging

    def _start(self, vector: Tensor, samples: int) -> None:
        """The exchange of records tells the others that this rank is ready."""

    async def reduce(self, vector: Tensor, samples: Sequence[int], version: int) -> Tensor:
        source = self._averaging.average(vector, samples)
        if not source.ready:
            await self._transport.wait([source])
        return vector


class WithRecords(SharedMemoryMean):
    """The same mean, of a short vector that travels with its rank's record, so that a round takes one collective."""

    def _start(self, vector: Tensor, samples: int) -> None:
        self._vector = vector

    def tell(self, round: StatsAllGather, told: RoundStats) -> list[Waitable]:
        return [self._averaging.gather_and_average(told.record, round.records, self._vector)]

    async def reduce(self, vector: Tensor, samples: Sequence[int], version: int) -> Tensor:
        return vector


class BucketedAllReduce(AllReduceMean):
    """The same mean, of a gradient whose buckets are reduced while the backward pass is still running."""

    def __init__(self, transport: Transport, layout: Layout, buckets: Buckets) -> None:
        super().__init__(transport, layout)
        self._buckets = buckets

    def begin(self, samples: int) -> None:
        self._buckets.begin(samples)

    def counts(self, vector: Tensor, buffers: Tensor, samples: int) -> bool:
        self.started = self._buckets.finish()
        self.spoils = self._buckets.spoils
        return self._buckets.good

    def idle(self, vector: Tensor) -> None:
        self._buckets.begin(0)
        self.started, self.spoils = self._buckets.finish(), False

    def close(self) -> None:
        self._buckets.close()


class AllGatherReducer(Reducer):
    """Every rank receives all vectors, compressed if there is a codec, and merges them as the algorithm does."""

    def __init__(
        self,
        transport: Transport,
        algorithm: CollectiveAlgorithm,
        layout: Layout,
        place: Place,
        x: Tensor,
        state: State,
    ) -> None:
        self._transport, self._algorithm, self._x, self._state = transport, algorithm, x, state
        codec = algorithm.wire(layout)
        self._compressor = Compressor(codec, algorithm.feedback, place.stream) if codec else None
        nbytes = codec.nbytes if codec else layout.numel * layout.dtype.itemsize
        self._mine = transport.storage(nbytes)
        self._everyone = transport.storage(nbytes * transport.size).view(transport.size, nbytes)
        room = codec.room if codec else lambda: torch.empty(layout.numel, dtype=layout.dtype)
        self._vectors = [room() for _ in range(transport.size)]
        self.bytes_up = self.bytes_down = (transport.size - 1) * nbytes

    def counts(self, vector: Tensor, buffers: Tensor, samples: int) -> bool:
        good = super().counts(vector, buffers, samples) and self._pack(vector)
        self._start()
        return good

    def idle(self, vector: Tensor) -> None:
        self._start()

    def _start(self) -> None:
        """Exchange what was packed last; that of a rank without an update is not read."""
        self.started = [self._transport.gather_all(self._mine, self._everyone)]

    async def reduce(self, vector: Tensor, samples: Sequence[int], version: int) -> Tensor:
        updates = [
            Update(self._unpack(rank), Lineage(rank + 1, version, 0, count))
            for rank, count in enumerate(samples)
            if count
        ]
        return self._algorithm.merge(updates, self._x, self._state)

    def _pack(self, vector: Tensor) -> bool:
        if self._compressor:
            return self._compressor.encode(vector, self._mine)
        self._mine.copy_(vector.view(torch.uint8))
        return True

    def _unpack(self, rank: int) -> Tensor:
        out = self._vectors[rank]
        if self._compressor:
            self._compressor.codec.decode(self._everyone[rank].clone(), out)  # a row may be misaligned
        else:
            out.view(torch.uint8).copy_(self._everyone[rank])
        return out

    def scale(self, factor: float) -> None:
        if self._compressor:
            self._compressor.scale(factor)

    def state_dict(self) -> tuple[dict[str, Any], dict[str, Any]]:
        return dict(self._compressor.state) if self._compressor else {}, {}

    def load_state_dict(self, own: dict[str, Any], alike: dict[str, Any]) -> None:
        if self._compressor:
            self._compressor.state.update(own)


class CompressedAllReduce(Reducer):
    """The mean weighted by samples, in a compressed form that can be summed in transit."""

    def __init__(self, transport: Transport, codec: Reduction[Any], feedback: bool, place: Place) -> None:
        self._transport, self._compressor = transport, Compressor(codec, feedback, place.stream)
        share = (transport.size - 1) / transport.size
        self.bytes_up = self.bytes_down = round(2 * share * codec.nbytes)

    async def reduce(self, vector: Tensor, samples: Sequence[int], version: int) -> Tensor:
        share = samples[self._transport.rank] / sum(samples)
        if not share:
            vector.zero_()
        for part in self._compressor.reduce(vector, share):
            await whole(self._transport, part)
        return vector

    def dropped(self) -> None:
        self._compressor.reset()

    def scale(self, factor: float) -> None:
        self._compressor.scale(factor)

    def state_dict(self) -> tuple[dict[str, Any], dict[str, Any]]:
        """The codec's own state is the same on all ranks; the residual is not."""
        own = dict(self._compressor.state)
        return own, {"codec": own.pop("codec")}

    def load_state_dict(self, own: dict[str, Any], alike: dict[str, Any]) -> None:
        self._compressor.state.update({**alike, **own})


def reducing(
    transport: Transport,
    algorithm: CollectiveAlgorithm,
    layout: Layout,
    place: Place,
    x: Tensor,
    state: State,
    buckets: Buckets | None,
) -> Reducer:
    """How to combine this algorithm's updates among the ranks of `transport`; `buckets`: those of the gradient."""
    if buckets:
        return BucketedAllReduce(transport, layout, buckets)
    codec = algorithm.wire(layout)
    if isinstance(codec, Reduction):
        return CompressedAllReduce(transport, codec, algorithm.feedback, place)
    if codec is not None or algorithm.gathers:
        return AllGatherReducer(transport, algorithm, layout, place, x, state)
    if (averaging := transport.averaging) is None:
        return AllReduceMean(transport, layout)
    kind = SharedMemoryMean if averaging.slices(layout.numel * layout.dtype.itemsize) else WithRecords
    return kind(transport, layout, averaging)


async def whole(transport: Transport, memory: Tensor) -> None:
    """Sum `memory` over all ranks, in place."""
    source = transport.allreduce(memory)
    if not source.ready:
        await transport.wait([source])


async def mean(transport: Transport, memory: Tensor, samples: Sequence[int]) -> None:
    """Replace `memory` by its mean over all ranks, weighted by samples; where there are none, it is left out."""
    await whole(transport, weighted(memory, samples[transport.rank]))
    mean_of(memory, sum(samples))
