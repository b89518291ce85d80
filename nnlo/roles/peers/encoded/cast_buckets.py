"""Casts a gradient to 16 bits and sends it bucket by bucket, while the backward pass still computes the rest.

Each bucket has a `Scheme` of its own. A cast treats every element by itself and has no state, so the result is that of
one scheme for the whole gradient. Buckets are weighted only on arrival, and the gradient stays as it is until then.
So a gradient that turns out not to be finite is left out, and a bucket that has left too early can leave again.
Means that have left with other weights than the final ones leave again too.

On CPUs, the means of buckets leave as soon as their slices have arrived. They wait for the end of the pass on GPUs and
with `--collective-backend torch`, and in `fit` if a worker with an empty local batch follows the others' gathers or
BatchNorm layers.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from nnlo.comm.base import CollectiveTransport, Condition, Waitable
from nnlo.compress import Codec
from nnlo.model.backward.gradient_tracker import split_into_runs
from nnlo.roles.compute.buckets import BucketQueue, BucketSource
from nnlo.roles.compute.device_link import DeviceLink, DirectLink, HostFlag
from nnlo.roles.compute.device_reducers import BufferSum, flag_summable
from nnlo.roles.compute.reducers import Reducer
from nnlo.roles.peers.encoded.schemes import Scheme, SlicedMean, choose_mean
from nnlo.tensors.ops import flag_finite, samples_per_unit
from nnlo.tensors.slices import LayoutSlice

#: Buckets begin at multiples of so many elements for each worker, so that their slices need no padding.
_ALIGNMENT = 64


class EarlyMeans:
    """The second half of the exchange on CPUs: sends a bucket's mean as soon as its slices have arrived by `link`.

    That happens at another point on each worker, so the means have a `group` of their own.

    Attributes:
        weights: The weights of these means, as the workers have expected them when their first bucket left.
    """

    def __init__(self, link: DirectLink, group: CollectiveTransport) -> None:
        self._link = link
        self._group = group
        self._waiting = deque[tuple[Waitable, SlicedMean]]()
        self._requests: list[Waitable] = []
        self.weights = torch.zeros(group.size, dtype=torch.float64, device="cpu")

    def add(self, scheme: SlicedMean, weight: float) -> None:
        """Follow the bucket that `scheme` has just sent."""
        if not self._requests:
            self._requests.append(self._group.all_gather(self.weights.new_tensor([weight]), self.weights[:, None]))
        self._waiting.append((self._link.latest, scheme))

    def advance(self) -> bool:
        """Send the means that can be computed; returns whether all have arrived."""
        while self._waiting and self._requests[0].ready and self._waiting[0][0].ready:
            _, scheme = self._waiting.popleft()
            self._requests.append(self._group.all_gather_in_place(scheme.encode_mean(None, self.weights.tolist())))
        return not self._waiting and all(request.ready for request in self._requests)

    async def complete(self) -> None:
        """Wait for all means. The exchange of `link` has to be complete."""
        while not self.advance():
            await self._group.wait([request for request in self._requests if not request.ready])
        self._requests.clear()


class BucketedCast(Reducer):
    """The mean by samples of gradients that `codec` casts. Call `follow` or `attach` before the first round.

    Args:
        codec: The cast of the whole gradient.
        nbytes: The size of a bucket before the cast.
        buffers: The sum of the model's buffers, if the link carries it; the device then checks for inf and nan.
        means: Without them, the means of slices leave only after the backward pass.

    Attributes:
        weight: The weight that this worker expects its gradient to have.
    """

    weight: float = 0

    def __init__(
        self,
        link: DeviceLink,
        codec: Codec[Any],
        nbytes: int,
        buffers: BufferSum | None,
        means: EarlyMeans | None = None,
    ) -> None:
        self._link = link
        self._means = means
        self._buffer_sum = buffers
        self._source: BucketSource | None = None
        self._outdated = torch.zeros(1, device="cpu")
        self._buckets: dict[int, tuple[LayoutSlice, Scheme]] = {}
        layout = codec.layout
        runs = split_into_runs(layout, nbytes)
        self._count = len(runs)
        unit = _ALIGNMENT * link.transport.size
        stop = layout.numel
        for number, run in enumerate(runs):
            start = layout.parameters[run[0]].offset
            start += -start % unit
            if stop - start >= unit or start == 0 < stop:  # else its elements leave with a later bucket
                part = LayoutSlice.of(layout, start, stop)
                cast = type(codec)(codec.settings, part.layout)
                self._buckets[number] = (part, choose_mean(link, cast, feedback=False, seed=0))
                stop = start
        self.bytes_up = self.bytes_down = sum(scheme.nbytes for _, scheme in self._buckets.values())

    def attach(self, vector: Tensor, fill: Callable[[int], object] = lambda number: None) -> BucketQueue:
        """Send `vector`, to which `fill` writes a bucket just before; returns the queue, which needs a tracker."""
        self._vector = vector
        self._fill = fill
        self._queue = BucketQueue(self._count, self._send, self._link.background, self._is_done)
        return self._queue

    def follow(self, source: BucketSource) -> None:
        """Send the gradient that `source` collects."""
        self._source = source
        queue = self.attach(source.gradients.vector)
        queue.tracker = source.gradients.track(source.nbytes, queue.on_gradient)
        source.gradients.during_backward = queue.during_backward
        queue.may_start = self._may_start

    def _may_start(self) -> bool:
        assert self._source is not None
        if self._source.get_weight:
            self.weight = self._source.get_weight() or 0
        return self.weight > 0 and self._source.may_start()  # the gradient of a mean over nothing is replaced later

    def _is_done(self) -> bool:
        return (self._means is None or self._means.advance()) and self._link.is_done()

    def _send(self, number: int) -> None:
        self._fill(number)
        if number in self._buckets:
            part, scheme = self._buckets[number]
            scheme.codec.encode(part.view(self._vector), scheme.message, {})
            scheme.send()
            if self._means and isinstance(scheme, SlicedMean):
                self._means.add(scheme, self.weight)

    @property
    def has_early_sums(self) -> bool:
        return self._queue.started > 0

    def before_batch(self, samples: int) -> None:
        self.weight = samples
        if not (samples or (self._source and self._source.ask_others)):
            self._queue.start_rest()

    def submit(self, vector: Tensor, buffers: Tensor, samples: int) -> bool:
        self.weight = samples
        self._send_rest()
        if not self._buffer_sum:
            self._start(False)
            return super().submit(vector, buffers, samples)
        factor = samples / samples_per_unit(vector) * self._link.transport.size
        flag = flag_summable(vector, factor) & flag_finite(buffers)
        is_finite = HostFlag(self._link.staging, flag)
        self._start(flag)
        return bool(is_finite)

    def submit_empty(self, vector: Tensor) -> None:
        """Take part with whatever the vector holds, which nobody reads."""
        self.weight = 0
        self._send_rest()
        self._start(False)

    def _send_rest(self) -> None:
        is_outdated = self._queue.finish()
        self._outdated.fill_(is_outdated)
        if is_outdated:
            for number in range(self._count):
                self._fill(number)

    def _start(self, is_finite: Tensor | bool) -> None:
        if self._buffer_sum:
            self._buffer_sum.add(is_finite)
        self.started = started = [*self._link.start(), self._link.transport.all_reduce(self._outdated)]
        if means := self._means:  # which go on leaving during the wait
            self.started = [*started, Condition(lambda: means.advance() or all(source.ready for source in started))]

    async def complete(self) -> None:
        if self._means:
            await self._means.complete()

    async def reduce(self, vector: Tensor, samples: Sequence[int], version: int) -> Tensor:
        if self._outdated:
            self._queue.finish()
            await self._link.complete()
            await self.complete()
        has_means = self._means is not None and self._means.weights.tolist() == list(samples)
        sliced = []
        for part, scheme in self._buckets.values():
            if not isinstance(scheme, SlicedMean):
                await scheme.merge(part.view(vector), samples, version)
            elif has_means:
                scheme.decode_results(part.view(vector))
            else:
                scheme.send_mean(part.view(vector), samples)
                sliced.append((part, scheme))
                self._link.transport.progress()
        if sliced:
            await self._link.complete()
        for part, scheme in sliced:
            scheme.decode_results(part.view(vector))
        return vector

    def may_apply(self, merged: Tensor) -> bool:
        return self._buffer_sum is not None or super().may_apply(merged)

    def close(self) -> None:
        self._queue.close()
        if self._source:
            self._source.gradients.stop_tracking()
