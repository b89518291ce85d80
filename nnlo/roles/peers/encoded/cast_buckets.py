"""Casts a gradient to 16 bits and sends it bucket by bucket, while the backward pass still computes the rest.

Each bucket has a `Scheme` of its own. A cast treats every element by itself and has no state, so the result is that of
one scheme for the whole gradient. Buckets are weighted only on arrival, and the gradient stays as it is until then.
So a gradient that turns out not to be finite is left out, and a bucket that has left too early can leave again.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from nnlo.compress import Codec
from nnlo.model.backward.gradient_tracker import split_into_runs
from nnlo.roles.peers.buckets import BucketQueue, BucketSource
from nnlo.roles.peers.device_link import DeviceLink, HostFlag
from nnlo.roles.peers.device_reducers import BufferSum, flag_summable
from nnlo.roles.peers.encoded.schemes import Scheme, SlicedMean, choose_mean
from nnlo.roles.peers.reducers import Reducer
from nnlo.tensors.ops import flag_finite, samples_per_unit
from nnlo.tensors.slices import LayoutSlice

#: Buckets begin at multiples of so many elements for each worker, so that their slices need no padding.
_ALIGNMENT = 64


class BucketedCast(Reducer):
    """The mean by samples of gradients that `codec` casts. Call `follow` or `attach` before the first round.

    Args:
        link: The way to the other workers.
        codec: The cast of the whole gradient.
        nbytes: The size of a bucket before the cast.
        buffers: The sum of the model's buffers, if the link carries it; the device then checks for inf and nan.
    """

    def __init__(self, link: DeviceLink, codec: Codec[Any], nbytes: int, buffers: BufferSum | None) -> None:
        self._link = link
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
        self._queue = BucketQueue(self._count, self._send, self._link.background, self._link.is_done)
        return self._queue

    def follow(self, source: BucketSource) -> None:
        """Send the gradient that `source` collects."""
        self._source = source
        queue = self.attach(source.gradients.vector)
        queue.tracker = source.gradients.track(source.nbytes, queue.on_gradient)
        source.gradients.during_backward = queue.during_backward
        if source.get_weight:  # the gradient of a mean over nothing is replaced after the pass
            queue.may_start = source.get_weight

    def _send(self, number: int) -> None:
        self._fill(number)
        if number in self._buckets:
            part, scheme = self._buckets[number]
            scheme.codec.encode(part.view(self._vector), scheme.message, {})
            scheme.send()

    def submit(self, vector: Tensor, buffers: Tensor, samples: int) -> bool:
        self._send_rest()
        if not self._buffer_sum:
            self._start(None)
            return super().submit(vector, buffers, samples)
        factor = samples / samples_per_unit(vector) * self._link.transport.size
        flag = flag_summable(vector, factor) & flag_finite(buffers)
        is_finite = HostFlag(self._link.staging, flag)
        self._start(flag)
        return bool(is_finite)

    def submit_empty(self, vector: Tensor) -> None:
        """Take part with whatever the vector holds, which nobody reads."""
        self._send_rest()
        self._start(None)

    def _send_rest(self) -> None:
        is_outdated = self._queue.finish()
        self._outdated.fill_(is_outdated)
        if is_outdated:
            for number in range(self._count):
                self._fill(number)

    def _start(self, is_finite: Tensor | None) -> None:
        if self._buffer_sum:
            self._buffer_sum.add(is_finite)
        self.started = [*self._link.start(), self._link.transport.all_reduce(self._outdated)]

    async def reduce(self, vector: Tensor, samples: Sequence[int], version: int) -> Tensor:
        if self._outdated:
            self._queue.finish()
            await self._link.complete()
        sliced = []
        for part, scheme in self._buckets.values():
            if isinstance(scheme, SlicedMean):
                scheme.send_mean(part.view(vector), samples)
                sliced.append((part, scheme))
                self._link.transport.progress()
            else:
                await scheme.merge(part.view(vector), samples, version)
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
