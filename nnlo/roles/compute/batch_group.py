"""The ranks that compute one gradient together: the workers of an all-reduce, or the ranks of a team.

Each rank runs the step on its part of a batch, and the gradient of the batch is the mean over the parts:

1. The `BatchCut` tells the rank's loader which rows to read.
2. The engine runs the step. The ranks meet at BatchNorm layers, at `nnlo.gather`, and before a loss that needs all
   rows. `PausingEngine` and `RetryingEngine` describe these meetings.
3. `submit` gives the rank's gradient to the `Reducer`, and the ranks exchange their `RoundStats`.
4. `combine_buffers` and `average` leave the buffers and the gradient of the whole batch on every rank.

A `CollectiveWorker` steps with that gradient. The leader of a team sends it to its master, or to the other leaders.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from torch import Tensor

from nnlo.comm.base import CollectiveTransport
from nnlo.data.cut import BatchCut, Shares
from nnlo.roles.compute.device_link import DeviceLink
from nnlo.roles.compute.device_reducers import BufferSum
from nnlo.roles.compute.engine import GradientEngine
from nnlo.roles.compute.reducers import PeerTraffic, Reducer, Sum, wait_for
from nnlo.roles.compute.stats import RoundStats, StatsAllGather, StatsWithBuffers
from nnlo.tensors.ops import divide_by_samples, multiply_by_samples


class BatchGroup:
    """One rank's view of the ranks that compute a gradient together. All of them make the same calls.

    Args:
        ranks: The transport among these ranks. If a rank is lost, the others form a new `BatchGroup`.
        engine: Runs the step on this rank's part.
        link: Sums tensors on a device or by torch.distributed; None if `ranks` sums them on the CPU.
        cut: Divides each batch; None if each rank has a batch of its own.
        shares: A number for each rank, to which its part of a batch is proportional.

    Attributes:
        reducer: Averages the gradients. The owner sets it, and `stats_gather`, before the first batch.
        stats_gather: Tells every rank the samples and the losses of all parts.
        buffer_sum: Sums the buffers together with the gradient, if the reducer has got it from `make_buffer_sum`.
        norms_sum: After `combine_buffers`, what the ranks' own batches do to the running statistics.
    """

    reducer: PeerTraffic
    stats_gather: StatsAllGather
    buffer_sum: BufferSum | None = None
    norms_sum: Tensor
    #: The number of samples that have the weight 1 in a sum. It changes only the rounding.
    _unit: float = 1

    def __init__(
        self,
        ranks: CollectiveTransport,
        engine: GradientEngine,
        link: DeviceLink | None,
        cut: BatchCut | None,
        shares: Shares,
    ) -> None:
        self.ranks = ranks
        self.link = link
        self._engine = engine
        self._arena = engine.arena
        self._cut = cut
        layout = engine.flat.layout
        # The parts of a batch change the running statistics once, and separate batches one after the other.
        self._norms = None if cut else engine.norms
        self._averages_buffers = layout.has_averaged_buffers or bool(cut and layout.norms)
        if cut:
            cut.resize(ranks.rank, shares)
        engine.connect(ranks)

    @property
    def add_up(self) -> Sum:
        """A function that replaces a vector by its sum over all ranks."""
        if self.link:
            return self.link.sum
        ranks = self.ranks  # reducers keep the function, and a cycle through the group would hold the model's memory
        return lambda vector: wait_for(ranks, ranks.all_reduce(vector))

    def make_buffer_sum(self) -> BufferSum:
        """Let a reducer on the `link` sum the buffers too, so that `combine_buffers` need not wait for the device."""
        assert self.link is not None
        self.buffer_sum = BufferSum(self.link, self._arena.buffers, self._averages_buffers, self._norms)
        return self.buffer_sum

    def submit(self, gradient: Tensor, samples: int, weight: Any) -> bool:
        """Start to average the `gradient` of this rank's `samples`; returns whether it and the buffers are finite."""
        if self.buffer_sum:
            self.buffer_sum.samples = samples / self._unit
        return self.reducer.submit(gradient, self._arena.buffers, weight)

    async def complete_sums(self) -> None:
        """End the sums that `submit` has started, whether or not their result is used."""
        await self.reducer.complete()
        if self.link:
            self.link.finish()

    async def combine_buffers(self, stats: Sequence[RoundStats]) -> bool:
        """Replace the float buffers by their mean, weighted by samples; returns False if the batch has no result.

        A batch has no result if no rank has samples, or if inf or nan has entered the sum.
        """
        await self.complete_sums()
        samples = [rank.samples for rank in stats]
        if not sum(samples) or any(rank.poisoned_sum for rank in stats):
            return False
        own_samples = samples[self.ranks.rank]
        buffers = self._arena.buffers
        if isinstance(self.stats_gather, StatsWithBuffers):
            buffers.copy_(self.stats_gather.buffer_sum / sum(samples))
        elif self._averages_buffers and self.ranks.size > 1:
            if self.buffer_sum:
                buffers.copy_(self.buffer_sum.total)
            else:
                await self.add_up(multiply_by_samples(buffers, own_samples / self._unit))
            divide_by_samples(buffers, sum(samples) / self._unit)
        if self.buffer_sum:
            self.norms_sum = self.buffer_sum.norms_total
        elif self._norms:
            self.norms_sum = self._norms.make_summand()
            await self.add_up(self.norms_sum if own_samples else self.norms_sum.zero_())
        counters = self._arena.counters
        if self._cut and not all(samples) and counters.numel():  # a rank with an empty part gets another's counters
            shared = counters.to("cpu", copy=True)
            root = next(rank for rank, count in enumerate(samples) if count)
            await self.ranks.wait([self.ranks.broadcast(shared, root)])
            if not own_samples:
                self._engine.flat.write_counters(counters.copy_(shared))
        return True

    async def catch_up(self, stats: Sequence[RoundStats], may_have_rested: bool = False) -> None:
        """After `combine_buffers`, give the ranks whose parts were empty the variables that the step has advanced.

        With `may_have_rested`, a rank that has samples in this round may still have had no part of the last batch.
        """
        samples = [rank.samples for rank in stats]
        if self._cut and not self._cut.is_whole and any(samples) and (may_have_rested or not all(samples)):
            own, most = samples[self.ranks.rank], max(samples)
            await self._engine.catch_up(self.ranks, samples.index(most), own < most if may_have_rested else not own)

    async def average(self, gradient: Tensor, weights: Sequence[Any], version: int = 0) -> Tensor:
        """After `combine_buffers`, return the mean of the submitted gradients. `version` counts the steps so far."""
        assert isinstance(self.reducer, Reducer)
        return await self.reducer.reduce(gradient, weights, version)
