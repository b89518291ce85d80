"""Ways to combine the updates of all workers into one vector that each of them gets.

`ReducerChoice.make_reducer` chooses the `Reducer` by the gradient:

- The gradient of a job's only worker is its own mean (`LoneMean`).
- A small gradient travels with the round's statistics, in one collective (`FusedStatsMean`).
- Of a large gradient on one host, each rank averages a slice in shared memory (`SharedMemoryMean`).
- A large gradient between hosts is summed by MPI (`AllReduceMean`, `BucketedAllReduce`). A long sum goes round a ring
  of the hosts (`comm/mpi/ring.py`).
- A gradient on GPUs is summed by NCCL, or through the host (`DeviceMean`, `BucketedDeviceMean`).
- A gradient that a codec has encoded goes by the `Scheme` that sends the least (`EncodedReducer`). It is gathered, sent
  in slices, or decoded and summed: see `roles/peers/encoded/schemes.py`.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from nnlo.comm.base import CollectiveTransport, SharedCollectives, Transport, Waitable
from nnlo.comm.sum_sizes import choose_bucket_bytes
from nnlo.compress import Compressor
from nnlo.roles.compute.buckets import Buckets, BucketSource
from nnlo.roles.compute.device_link import DeviceLink
from nnlo.roles.compute.stats import RoundStats, StatsAllGather, StatsInLastCall
from nnlo.storage.serialize import Tree, deserialize, serialize
from nnlo.tensors.flat import Layout, is_all_finite
from nnlo.tensors.ops import divide_by_samples, multiply_by_samples

#: Replaces a vector by its sum over all workers.
Sum = Callable[[Tensor], Awaitable[None]]
#: A collective takes memory of about its vector's size, so a long vector goes in pieces of this size.
PIECE_BYTES = 8 << 20


class PeerTraffic:
    """A worker's traffic with its peers. A round calls `submit` or `submit_empty`, then `start_stats_exchange`."""

    #: What a rank sends and receives in a round.
    bytes_up = 0
    bytes_down = 0
    #: What `submit` or `submit_empty` has started, so that it overlaps with the exchange of statistics.
    started: Sequence[Waitable] = ()
    #: Whether this rank has put inf or nan into a sum that is under way, so that the round is lost for all.
    poisoned_sum = False
    #: Exists if parts of the gradient are summed during the backward pass.
    _early_buckets: Buckets | None = None

    @property
    def has_early_sums(self) -> bool:
        """Before `submit`, whether buckets of this rank's gradient have left already."""
        return self._early_buckets is not None and self._early_buckets.has_started

    def before_batch(self, samples: int) -> None:
        """Called before the gradient of a batch is computed; with 0 before an idle rank follows the others' calls."""
        if self._early_buckets:
            self._early_buckets.begin(samples)

    def submit(self, vector: Tensor, buffers: Tensor, samples: int) -> bool:
        """Hand in this rank's update, `vector`, which may be overwritten, and the model's float `buffers`.

        `samples` is their weight in the mean, usually the number of samples behind them. Returns whether both are
        finite; otherwise the update is left out.
        """
        return is_all_finite(vector) and is_all_finite(buffers)

    def submit_empty(self, vector: Tensor) -> None:
        """Take part without an update; `vector` may be overwritten."""

    def start_stats_exchange(self, gather: StatsAllGather, stats: RoundStats) -> Waitable:
        """Start to exchange the statistics of the round."""
        return gather.start(stats)

    async def finish_stats_exchange(
        self, ranks: Transport, gather: StatsAllGather, exchange: Waitable
    ) -> list[RoundStats]:
        """Wait for the `exchange` of statistics and for all that has been `started`; returns each rank's statistics."""
        started = self.started
        while not exchange.ready:  # what has been started may advance only while it is waited for
            await ranks.wait([exchange, *(source for source in started if not source.ready)])
        await gather.finish()
        while pending := [source for source in started if not source.ready]:
            await ranks.wait(pending)
        return gather.result()

    async def complete(self) -> None:
        """After the wait for `started`, end what else is under way, whether or not the round has a result."""

    def may_apply(self, merged: Tensor) -> bool:
        """Whether the round's result may be applied, which by default it may if it is finite."""
        return is_all_finite(merged)

    def on_dropped(self) -> None:
        """Called if the round's result is not applied."""

    def set_lr_factor(self, factor: float) -> None:
        """Set the factor of the learning rate that results are applied with."""

    def close(self) -> None:
        """Remove any hooks from the module."""
        if self._early_buckets:
            self._early_buckets.close()

    def state_dict(self) -> tuple[dict[str, Any], dict[str, Any]]:
        """The state that lasts from one round to the next: this rank's own, and what is replicated on all ranks."""
        return {}, {}

    def load_state_dict(self, own: dict[str, Any], replicated: dict[str, Any]) -> None:
        """Restore the two parts of a `state_dict`; `own` is empty on a rank that starts anew."""


class Reducer(PeerTraffic, ABC):
    """Traffic that ends each round by combining the submitted updates into one vector."""

    @abstractmethod
    async def reduce(self, vector: Tensor, samples: Sequence[int], version: int) -> Tensor:
        """Return the combined updates of all ranks, shape (n,). This overwrites the `vector` that was submitted.

        `samples` has the weight of each rank's update; not all are 0, and one with 0 is left out. `version` is the
        number of steps so far.
        """


class LoneMean(Reducer):
    """The mean of a job with one worker: its update as it is, without a collective.

    One pass over the vector finds out whether it is finite, unless `checks` is false: the caller then checks.
    """

    def __init__(self, checks: bool) -> None:
        self._checks = checks

    def submit(self, vector: Tensor, buffers: Tensor, samples: int) -> bool:
        return not self._checks or super().submit(vector, buffers, samples)

    def may_apply(self, merged: Tensor) -> bool:
        return True

    async def reduce(self, vector: Tensor, samples: Sequence[int], version: int) -> Tensor:
        return vector


class AllReduceMean(Reducer):
    """The mean weighted by samples, computed by an all-reduce. Two pieces of a long vector travel at a time."""

    _later_pieces: Sequence[Tensor] = ()

    def __init__(self, transport: CollectiveTransport, layout: Layout) -> None:
        self._transport = transport
        self._piece_bytes = max(PIECE_BYTES, choose_bucket_bytes(transport.hosts))
        share = (transport.size - 1) / transport.size
        self.bytes_up = self.bytes_down = round(2 * share * layout.numel * layout.dtype.itemsize)

    def submit(self, vector: Tensor, buffers: Tensor, samples: int) -> bool:
        is_finite = super().submit(vector, buffers, samples)
        self._start(vector, samples if is_finite else 0)
        return is_finite

    def submit_empty(self, vector: Tensor) -> None:
        self._start(vector, 0)

    def _start(self, vector: Tensor, samples: int) -> None:
        first, *self._later_pieces = torch.split(vector, self._piece_bytes // vector.itemsize)
        self._weight = samples
        self.started = [self._start_piece(first)]

    def _start_piece(self, piece: Tensor) -> Waitable:
        return self._transport.all_reduce(multiply_by_samples(piece, self._weight))

    async def reduce(self, vector: Tensor, samples: Sequence[int], version: int) -> Tensor:
        sums: deque[Waitable] = deque()
        for piece in self._later_pieces:
            sums.append(self._start_piece(piece))
            if len(sums) > 1:
                await wait_for(self._transport, sums.popleft())
        if sums:
            await wait_for(self._transport, sums.pop())
        return divide_by_samples(vector, sum(samples))


class SharedMemoryMean(AllReduceMean):
    """The mean by samples in shared memory: once all ranks know the samples, each computes a slice in one pass."""

    def __init__(self, transport: CollectiveTransport, layout: Layout, shared: SharedCollectives) -> None:
        super().__init__(transport, layout)
        self._shared = shared

    def _start(self, vector: Tensor, samples: int) -> None:
        """Start nothing: the exchange of statistics tells the others that this rank is ready."""

    async def reduce(self, vector: Tensor, samples: Sequence[int], version: int) -> Tensor:
        for piece in torch.split(vector, PIECE_BYTES // vector.itemsize):
            await wait_for(self._transport, self._shared.average(piece, samples))
        return vector


class FusedStatsMean(AllReduceMean):
    """The mean by samples of a short vector, which travels with the statistics, so that a round takes one collective.

    With two workers on the workload "tiny" of the benchmarks, a second collective costs about a sixth of the speed.
    """

    def _start(self, vector: Tensor, samples: int) -> None:
        self._vector = vector
        self._weight = samples

    def start_stats_exchange(self, gather: StatsAllGather, stats: RoundStats) -> Waitable:
        assert isinstance(gather, StatsInLastCall)
        return gather.start(stats, self._vector, self._weight)

    async def reduce(self, vector: Tensor, samples: Sequence[int], version: int) -> Tensor:
        return vector


class BucketedAllReduce(AllReduceMean):
    """The mean by samples of a gradient whose buckets are reduced while the backward pass is still running."""

    _early_buckets: Buckets

    def __init__(self, link: DeviceLink, layout: Layout, source: BucketSource) -> None:
        super().__init__(link.transport, layout)
        self._link = link
        self._early_buckets = Buckets(source, link, link.all_reduce)

    def submit(self, vector: Tensor, buffers: Tensor, samples: int) -> bool:
        is_finite = self._early_buckets.finish(samples)
        self.started = self._link.start()
        self.poisoned_sum = self._early_buckets.poisoned_sum
        return is_finite

    def submit_empty(self, vector: Tensor) -> None:
        self._early_buckets.finish(0)
        self.started = self._link.start()
        self.poisoned_sum = False


class CompressedAllReduce(Reducer):
    """The mean weighted by samples, with a compressor whose output can be summed in transit."""

    def __init__(self, transport: CollectiveTransport, compressor: Compressor, add_up: Sum) -> None:
        self._transport = transport
        self._add_up = add_up
        self._compressor = compressor
        share = (transport.size - 1) / transport.size
        self.bytes_up = self.bytes_down = round(2 * share * compressor.codec.nbytes)

    async def reduce(self, vector: Tensor, samples: Sequence[int], version: int) -> Tensor:
        share = samples[self._transport.rank] / sum(samples)
        if not share:
            vector.zero_()
        for part in self._compressor.reduce(vector, share):
            await self._add_up(part)
        return vector

    def on_dropped(self) -> None:
        self._compressor.reset()

    def set_lr_factor(self, factor: float) -> None:
        self._compressor.scale(factor)

    def state_dict(self) -> tuple[dict[str, Any], dict[str, Any]]:
        """This rank's residual, and the codec's state, which is the same on all ranks."""
        own = dict(self._compressor.state)
        return own, {"codec": own.pop("codec")}

    def load_state_dict(self, own: dict[str, Any], replicated: dict[str, Any]) -> None:
        self._compressor.state.update({**replicated, **own})


async def wait_for(transport: Transport, operation: Waitable) -> None:
    """Wait until a send or a collective is complete, unless it is already."""
    if not operation.ready:
        await transport.wait([operation])


async def barrier(ranks: CollectiveTransport) -> None:
    table = torch.zeros(ranks.size, 1, device="cpu")
    await wait_for(ranks, ranks.all_gather(table.new_zeros(1), table))


async def broadcast_in_pieces(ranks: CollectiveTransport, message: Tensor, root: int) -> None:
    for index, piece in enumerate(torch.split(message, PIECE_BYTES)):
        if index:  # shared memory can then reuse the room of the piece before
            await barrier(ranks)
        await wait_for(ranks, ranks.broadcast(piece, root))


async def share_tree(ranks: CollectiveTransport, tree: Tree, root: int) -> Tree:
    """Return the `tree` of the rank `root` on all ranks. Unlike `broadcast_tree`, this is for use during training."""
    is_root = ranks.rank == root
    own = bytearray(serialize(tree) if is_root else b"")
    size = torch.tensor([len(own)], device="cpu")
    await broadcast_in_pieces(ranks, size, root)
    message = own if is_root else bytearray(int(size))
    await broadcast_in_pieces(ranks, torch.frombuffer(message, dtype=torch.uint8), root)
    return tree if is_root else deserialize(bytes(message), "a worker")
