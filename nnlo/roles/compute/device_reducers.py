"""The reducers for updates on a device, where each value that the host reads makes it wait for all kernels.

So the device itself finds out whether an update is finite, and leaves it out if not. The host learns of that together
with the round's other downloads. An update also counts as not finite if its sum with as many like it would overflow;
then nobody has to look at the result.

The parts of a split batch need none of that, since inf or nan in one of them drops all: the sum is checked instead.
"""

from __future__ import annotations

from functools import partial

import torch
from torch import Tensor

from nnlo.comm.torch_group import TorchRequest
from nnlo.compress import Compressor
from nnlo.roles.compute.buckets import Buckets, BucketSource
from nnlo.roles.compute.device_link import DeviceLink, HostFlag
from nnlo.roles.compute.norm_tracker import NormTracker
from nnlo.roles.compute.reducers import AllReduceMean, CompressedAllReduce
from nnlo.tensors.flat import Layout
from nnlo.tensors.ops import flag_finite, multiply_by_samples


def flag_summable(vector: Tensor, factor: float) -> Tensor:
    """Whether `factor` times `vector` is finite, as `flag_finite` gives it."""
    if not (vector.is_floating_point() and vector.numel()):
        return flag_finite(vector)
    return torch.stack(torch.aminmax(vector)).mul_(factor).isfinite().all()


class BufferSum:
    """Sums what the workers' batches have left in their float buffers, as a part of the exchange of updates.

    Attributes:
        total: The sum of the buffers, each times its samples; empty if none are averaged.
        norms_total: The sum for `NormTracker.follow`; empty if no running statistics follow the batches.
    """

    def __init__(self, link: DeviceLink, buffers: Tensor, is_averaged: bool, norms: NormTracker | None) -> None:
        self._link = link
        self._norms = norms
        self.own = buffers
        self.samples = 0.0
        self.total = torch.empty_like(self.own if is_averaged else self.own[:0])
        self.norms_total = self.own[:0]

    def add(self, is_finite: Tensor | bool) -> None:
        """Take part with this worker's buffers if `is_finite`, which is False if it has no update."""
        if self.total.numel():
            self._add(multiply_by_samples(self.total.copy_(self.own), self.samples), is_finite)
        if self._norms:
            self.norms_total = self._norms.make_summand()
            self._add(self.norms_total, is_finite)

    def _add(self, vector: Tensor, is_finite: Tensor | bool) -> None:
        if isinstance(is_finite, Tensor):
            vector.masked_fill_(~is_finite, -0.0)
        elif not is_finite:
            vector.fill_(-0.0)
        self._link.all_reduce(vector)


class DeviceMean(AllReduceMean):
    """The mean of updates on a device, weighted by samples.

    If it `checks`, the parts of an update are added until one is not finite. Otherwise all are added, the caller checks
    the mean, and the host does not wait for a sum that the devices compute.
    """

    def __init__(self, link: DeviceLink, layout: Layout, buffers: BufferSum, checks: bool = True) -> None:
        super().__init__(link.transport, layout)
        self._link = link
        self._buffer_sum = buffers
        self._checks = checks
        self._flags: list[Tensor] = []  # for each part, whether it and those before are finite
        self._queued: list[TorchRequest] = []

    def submit(self, vector: Tensor, buffers: Tensor, samples: int) -> bool:
        self.add_part(multiply_by_samples(vector, samples), buffers)
        return self._start_sums(has_update=True)

    def submit_empty(self, vector: Tensor) -> None:
        self._link.all_reduce(multiply_by_samples(vector, 0))
        self._start_sums(has_update=False)

    def add_part(self, weighted: Tensor, buffers: Tensor) -> None:
        if self._checks:
            before = self._flags[-1] if self._flags else flag_finite(buffers)
            self._flags.append(before & flag_summable(weighted, self._transport.size))
            weighted.masked_fill_(~self._flags[-1], -0.0)
        self._link.all_reduce(weighted)

    def _start_sums(self, has_update: bool) -> bool:
        """Add the buffers and start the exchange; returns whether there is an update that has failed no check."""
        flags = self._flags if has_update else []
        self._flags = []
        self._buffer_sum.add(flags[-1] if flags else has_update)
        ends = [HostFlag(self._link.staging, flag) for flag in flags[:1] + flags[1:][-1:]]
        started = self._link.start()
        self._queued = [] if self._checks else [each for each in started if isinstance(each, TorchRequest)]
        self.started = [each for each in started if each not in self._queued]
        self.poisoned_sum = any(ends) and not all(ends)
        return has_update and all(ends)

    async def complete(self) -> None:
        while self._queued:
            self._queued.pop().wait()  # the device does, and the host goes on

    def may_apply(self, merged: Tensor) -> bool:
        return True


class BucketedDeviceMean(DeviceMean):
    """The mean by samples of a gradient on a device, whose buckets leave during the backward pass."""

    _early_buckets: Buckets

    def __init__(
        self, link: DeviceLink, layout: Layout, buffers: BufferSum, source: BucketSource, checks: bool = True
    ) -> None:
        super().__init__(link, layout, buffers, checks)
        add = partial(self.add_part, buffers=buffers.own)
        self._early_buckets = Buckets(source, link, add, is_finite=lambda _: True)  # `add_part` checks on the device

    def submit(self, vector: Tensor, buffers: Tensor, samples: int) -> bool:
        self._early_buckets.finish(samples)
        return self._start_sums(has_update=True)

    def submit_empty(self, vector: Tensor) -> None:
        self._early_buckets.finish(0)
        self._start_sums(has_update=False)


class CompressedDeviceMean(CompressedAllReduce):
    """The mean with a compressor whose output is summed in transit; through the host, each of its sums blocks."""

    def __init__(self, link: DeviceLink, buffers: BufferSum, compressor: Compressor) -> None:
        super().__init__(link.transport, compressor, link.sum)
        self._link = link
        self._buffer_sum = buffers

    def submit(self, vector: Tensor, buffers: Tensor, samples: int) -> bool:
        flag = flag_finite(vector, buffers)
        is_finite = HostFlag(self._link.staging, flag)
        self._buffer_sum.add(flag)
        self.started = self._link.start()
        return bool(is_finite)

    def submit_empty(self, vector: Tensor) -> None:
        self._buffer_sum.add(False)
        self.started = self._link.start()
