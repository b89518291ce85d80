"""Averages `.grad` over the workers of `allreduce`. The weights and the gradients stay torch's ordinary tensors."""

from __future__ import annotations

import math
import weakref
from collections.abc import Sequence
from contextlib import AbstractContextManager
from functools import reduce
from itertools import compress
from typing import Any

import torch
from torch import Tensor, nn

from nnlo.comm.base import CollectiveTransport, Waitable
from nnlo.errors import PeerLost
from nnlo.loop.roles.step_rendezvous import RECORD, WEIGHT, Call, Rows, StepRendezvous
from nnlo.model.backward.gradient_tracker import GradientTracker, split_into_runs
from nnlo.roles.compute.buckets import BucketQueue
from nnlo.roles.compute.device_link import DeviceLink, DirectLink
from nnlo.roles.compute.reducers import PeerTraffic, Reducer
from nnlo.roles.peers.encoded.cast_buckets import BucketedCast
from nnlo.tensors.flat import Layout, make_slots
from nnlo.tensors.gather.messages import read_flags, read_gradients, write_gradients
from nnlo.tensors.gradients import GradientVector
from nnlo.tensors.named import as_real
from nnlo.tensors.ops import divide_by_samples, multiply_by_samples, write_weighted_mean
from nnlo.tensors.placement import upload
from nnlo.tensors.rows import Bytes, as_array, view_tensor

#: In shared memory, gradients are averaged in buckets of this size, one after another in the same buffer.
_SHARED_BUCKET_BYTES = 2 << 20
#: The limit on all-reduces in flight, since MPI allocates a buffer for each.
_MOST_OPEN_SUMS = 8


class GradientMean(PeerTraffic):
    """All-reduces `.grad` to its weighted mean, through flat buckets. An inf or nan reaches all workers.

    The end of a round has nothing left to combine or to reject: the script has stepped by then.

    Attributes:
        is_needed: Whether averaging changes anything: there are several workers, or a codec.
        total_weight: The sum of the weights of the workers' losses, as of the last `weigh` or `begin`.
        recorded_weight: The weight of this worker's loss in the history. `weigh` and `begin` send it to all workers.
        total_recorded_weight: The sum of `recorded_weight` over the workers.
        counts_samples: Whether some worker has sent the weight NaN, so that all losses count by their recorded weights.
    """

    def __init__(
        self,
        rendezvous: StepRendezvous,
        bucket_group: CollectiveTransport,
        link: DeviceLink | None,
        codec: Reducer | None,
        bucket_bytes: int,
    ) -> None:
        self._rendezvous = rendezvous
        self._bucket_group = bucket_group
        self._link = link  # runs the all-reduces on a GPU; None if the gradients are on the CPU
        self._codec = codec
        self._bucket_bytes = bucket_bytes  # of the buckets that are sent during the backward pass; 0 for no overlap
        self._transport = transport = rendezvous.transport
        self._shared = None if self._link or self._codec or self._bucket_bytes else transport.shared
        if not (self._codec is None or isinstance(self._codec, BucketedCast)):
            self._bucket_bytes = 0
        self._short_bytes: Bytes | None = None  # the gradient, if it is short enough to travel with the call
        self._assumed_total = 0.0  # if some worker has left out `weigh`, the sum of the weights that all go by
        self._buckets: list[GradientVector] = []
        self._tracker: GradientTracker | None = None
        self._weights: list[Any] = []  # of all workers, in the mean under way
        self._queue = BucketQueue(0, self._start_bucket, transport.background, self._is_done)
        self._sums: list[Waitable] = []
        self._present: set[nn.Parameter] = set()  # have a gradient on some worker, if the workers send flags
        self._is_tracking = False
        self._codec_scale: float | None = 1.0  # the loss scale of what is encoded, and so of the residuals
        self._extra_scale: Tensor | float | None = None
        self.parameters: dict[nn.Parameter, None] = {}
        self.is_needed = transport.size > 1 or self._codec is not None
        self.total_weight = self.recorded_weight = self.total_recorded_weight = 0.0
        self.counts_samples = False
        self.bytes_up = self.bytes_down = 0

    def add_parameters(self, added: Sequence[nn.Parameter]) -> None:
        """Add parameters whose gradients are averaged, and rebuild the buckets. All workers must add the same."""
        self.parameters |= dict.fromkeys(added)
        if not (self.is_needed and self.parameters):
            return
        self.close()
        parameters = list(self.parameters)
        dtype = reduce(torch.promote_types, (parameter.dtype.to_real() for parameter in parameters))
        slots = make_slots(("", as_real(parameter).shape) for parameter in parameters)
        layout = Layout(dtype, slots, (), (), "")
        self._nbytes = layout.numel * dtype.itemsize
        is_plain = not (self._link or self._codec) and not 0 < self._bucket_bytes <= self._nbytes
        is_short = is_plain and self._transport.is_short(self._nbytes)
        takes_turns = self._shared is not None and not is_short
        nbytes = _SHARED_BUCKET_BYTES if takes_turns else self._bucket_bytes or self._nbytes + 1
        runs = split_into_runs(layout, nbytes, tapers=self._bucket_bytes > 0 and not is_short)
        size = max(sum(slots[index].size for index in run) for run in runs) if takes_turns else layout.numel
        if parameters[0].is_cpu:
            memory = self._transport.alloc(size * dtype.itemsize).view(dtype)
        else:
            memory = parameters[0].new_zeros(size, dtype=dtype)
        self._buckets = []
        for run in runs:
            start = 0 if takes_turns else slots[run[0]].offset
            own = {parameters[index]: slots[index] for index in run}
            self._buckets.append(GradientVector(own, memory[start:], marks_rows=not self._codec))
        self._vector = memory
        self._short_bytes = as_array(memory) if is_short else None
        if isinstance(self._codec, BucketedCast):
            this = weakref.proxy(self)  # a cycle would hold the memory
            self._queue = self._codec.attach(memory, lambda number: this._pack_for_codec(number))
        else:
            background = (self._link or self._transport).background
            self._queue = BucketQueue(len(runs), self._start_bucket, background, self._is_done, self._may_start)
        if self._bucket_bytes and len(runs) > 1:
            self._rendezvous.buckets = self._queue
            frozen = nn.ParameterList(parameter for parameter in parameters if not parameter.requires_grad)
            frozen.requires_grad_(True)  # torch gives no hook to a frozen parameter
            self._tracker = GradientTracker(parameters, layout, self._bucket_bytes, self._on_gradient)
            self._queue.tracker = self._tracker
            frozen.requires_grad_(False)

    @property
    def overlaps(self) -> bool:
        """Whether the all-reduce of gradient buckets can overlap with the backward pass."""
        return self._tracker is not None

    @property
    def adds_on_device(self) -> bool:
        """Whether `add_up` leaves a GPU's vector there, and the host need not wait for it."""
        return isinstance(self._link, DirectLink)

    def during_backward(self) -> AbstractContextManager[None]:
        """Return the context in which to run an overlapped backward pass, between `begin` and `finish`."""
        return self._queue.during_backward()

    def hold(self) -> None:
        """After `begin`, start no bucket until `release`, since several backward passes add to the gradients."""
        if self._tracker:
            self._tracker.hold()

    def release(self, loss: Tensor) -> None:
        """Say that the backward pass of `loss` is the last one before `finish`."""
        if self._tracker and self._is_tracking:
            self._tracker.begin()
            self._tracker.skip_unused(loss)

    def follow_loss_scale(self, scale: Tensor | None) -> None:
        """Record a GradScaler's `scale`, to divide it out before compression, which would clamp or mix scales."""
        factor = 1.0 if scale is None else scale
        self._codec_scale = self._codec_scale or float(factor)
        self._extra_scale = None if scale is None and self._codec_scale == 1 else factor / self._codec_scale

    # The requests of the script.

    def foresee(self, weight: float) -> float | None:
        """Return the result of `weigh` without a collective, if a gather has told all workers' samples; else None.

        The result assumes that each worker's loss is weighted by its number of samples. Another worker may call `weigh`
        all the same, as to leave out its batch. It then assumes the same total, and `finish` corrects the mean's scale.
        """
        samples = self._rendezvous.gathered_samples
        if self._codec or not (samples and weight) or weight != samples[self._transport.rank]:
            return None
        self._rendezvous.is_unweighed = True
        self._assumed_total = sum(samples)
        return weight * len(samples) / self._assumed_total

    async def weigh(self, weight: float) -> float | None:
        """All-gather the loss weights, and return the factor that makes a plain mean of gradients a weighted mean.

        Return None if all weights are 0.
        """
        samples = self._rendezvous.gathered_samples
        rows = await self._rendezvous.call(Call.WEIGH, record=[weight, self.recorded_weight])
        if rows is None:
            return 1.0
        are_foreseen = self._rendezvous.are_unweighed
        weights = self._read_weights(rows, RECORD)
        weight = weights[self._transport.rank]
        if not are_foreseen.any():
            total = self.total_weight = float(sum(weights))
            self.total_recorded_weight = sum(rows[:, RECORD + 1].tolist())
            return weight * len(rows) / total if total else None
        self.total_weight = float(sum(compress(samples, are_foreseen)) + sum(compress(weights, ~are_foreseen)))
        self._assumed_total = sum(samples)
        # The correction must leave alone what `.grad` had before. Only the workers here have not yet added to that.
        self._scale_gradients(1 + (self.total_weight / self._assumed_total - 1) / float((~are_foreseen).mean()))
        return weight * len(rows) / self._assumed_total

    def _read_weights(self, rows: Rows, column: int) -> list[float]:
        weights: list[float] = rows[:, column].tolist()
        self.counts_samples = math.isnan(sum(weights))
        return rows[:, RECORD + 1].tolist() if self.counts_samples else weights

    def forget_weights(self) -> None:
        """Call this after each backward pass and its `finish`, also if they have failed."""
        self._rendezvous.gathered_samples = []
        self._rendezvous.is_unweighed = False
        self._assumed_total = 0.0

    def _scale_gradients(self, factor: float) -> None:
        for parameter in self.parameters if factor != 1 else ():
            if parameter.grad is not None:
                parameter.grad.mul_(factor)

    async def begin(self, share: float, weight: float, loss: Tensor | None = None) -> None:
        """Start averaging the gradients. Call this before a backward pass to overlap with it, and else after the pass.

        Args:
            share: The weight of this worker's gradient in the mean: `weight`, or 1 if the loss was weighted already.
            weight: The weight of this worker's loss.
            loss: The loss of the coming backward pass, whose graph tells which parameters get a gradient; else None.
        """
        message = []
        if self._short_bytes is not None:  # then nothing overlaps, and the backward pass is over
            self._buckets[0].pack()
            message = [self._short_bytes]
        rows = await self._rendezvous.call(Call.AVERAGE, share, [weight, self.recorded_weight], message)
        self._weights = [] if rows is None else self._read_weights(rows, WEIGHT)
        self.total_weight = weight if rows is None else sum(self._read_weights(rows, RECORD))
        self.total_recorded_weight = self.recorded_weight if rows is None else sum(rows[:, RECORD + 1].tolist())
        self._queue.started = 0
        if isinstance(self._codec, BucketedCast):
            self._codec.weight = self._weights[self._transport.rank] if self._weights else 0.0
        if loss is not None and self._weights and share:
            self._is_tracking = True
            self.release(loss)

    async def finish(self) -> None:
        """Complete the averaging that `begin` has started, and write the mean to `.grad`."""
        if self._tracker and self._is_tracking:
            self._tracker.end()
            self._is_tracking = False
        if any(self._weights) and self._buckets:
            await self._rendezvous.attempt(self._reduce)
        if self._assumed_total and not self._rendezvous.is_aborted:
            self._scale_gradients(self._assumed_total / self.total_weight)

    async def average(self, share: float, weight: float = 0.0) -> None:
        """All-reduce `.grad` to its mean over the workers, weighted by each worker's `share`; see `begin`."""
        await self.begin(share, weight)
        await self.finish()

    async def exchange_gradients(self, rows: Tensor, flags: list[bool]) -> tuple[Tensor, list[bool]] | None:
        """Implement `Backflow.exchange`; None if a worker is lost or has left its loop."""
        return await self._rendezvous.attempt(lambda: self._exchange_gradients(rows, flags))

    async def _exchange_gradients(self, rows: Tensor, flags: list[bool]) -> tuple[Tensor, list[bool]] | None:
        rendezvous = self._rendezvous
        if isinstance(self._link, DirectLink) and not rows.is_cpu:
            await rendezvous.meet(Call.SUM, message=write_gradients(flags))
            if rendezvous.is_aborted:
                return None
            flags = read_flags(await rendezvous.receive(), len(flags))
            if rendezvous.are_buckets_level:  # so the collective has the same place in torch's group on all workers
                received = rows.new_empty(rows.shape)
                self._link.all_to_all(rows.contiguous(), received)
                await self._finish_sums()
                return received, flags
        await rendezvous.meet(Call.SUM, message=write_gradients(flags, rows))
        if rendezvous.is_aborted:
            return None
        messages = await rendezvous.receive()
        flags = read_flags(messages, len(flags))
        return upload(read_gradients(messages, [1] * len(messages), len(flags), rows), rows.device), flags

    async def add_up(self, vector: Tensor) -> None:
        """Sum the contiguous `vector` over the workers in place. Raises PeerLost if a worker is lost.

        This compares no calls, so an earlier meeting must have shown that all workers will call it. While buckets are
        under way, only a vector on a GPU uses torch's group, and only if all workers have started equally many buckets.
        """
        link = self._link
        may_queue = not self._queue.started or (isinstance(link, DirectLink) and not vector.is_cpu)
        if link and self._rendezvous.are_buckets_level and may_queue:
            link.all_reduce(vector)
            await self._finish_sums()
        else:
            on_host = vector.cpu()
            await self._rendezvous.wait([self._transport.all_reduce(on_host)])
            vector.copy_(on_host)

    # The all-reduce of the gradients.

    async def _reduce(self) -> None:
        if self._codec:
            self.bytes_up = self.bytes_down = self.bytes_up + self._codec.bytes_up
            await self._reduce_encoded(self._codec)
            return
        self.bytes_up = self.bytes_down = self.bytes_up + round(2 * (1 - 1 / self._transport.size) * self._nbytes)
        if self._short_bytes is not None:
            mean = self._vector
            vectors = [view_tensor(message, mean.dtype, mean.shape) for message in await self._rendezvous.receive()]
            write_weighted_mean(vectors, self._weights, mean, mean)
            self._unpack(self._buckets[0])
        elif self._shared:
            for bucket in self._buckets:
                bucket.pack()
                await self._rendezvous.wait([self._shared.average(bucket.vector, self._weights)])
                self._unpack(bucket)
        else:
            if not await self._sum_buckets():
                await self._sum_buckets()
            for bucket in self._buckets:
                divide_by_samples(bucket.vector, sum(self._weights))
                self._unpack(bucket)

    def _flag_gradients(self, dtype: torch.dtype) -> Tensor:
        """Return a CPU tensor with 1 for each parameter that has a gradient that counts here, plus one spare flag."""
        has_counted = self._weights[self._transport.rank] > 0
        flags = [has_counted and parameter.grad is not None for parameter in self.parameters]
        return torch.tensor([*flags, False], dtype=dtype, device="cpu")

    def _unpack(self, bucket: GradientVector) -> None:
        if self._link or self._codec:
            bucket.unpack({index for index, part in enumerate(bucket.parameters) if part not in self._present})
            return
        has_counted = self._weights[self._transport.rank] > 0
        lacking = [index for index, part in enumerate(bucket.parameters) if part.grad is None or not has_counted]
        bucket.unpack(bucket.find_marked(lacking))

    def _on_gradient(self, index: int) -> None:
        if self._rendezvous.lost:
            return
        try:
            self._queue.on_gradient(index)
        except PeerLost as lost:
            self._rendezvous.lost = lost

    def _is_done(self) -> bool:
        return self._link.is_done() if self._link else all(total.ready for total in self._sums)

    def _has_room(self) -> bool:
        return len(self._sums) < _MOST_OPEN_SUMS or self._sums[-_MOST_OPEN_SUMS].ready

    def _may_start(self) -> bool:
        """Return whether another bucket may be sent during the backward pass.

        The last bucket waits for the end of that pass, since it tells whether an earlier bucket is outdated.
        """
        return self._queue.started + 1 < len(self._buckets) and self._has_room()

    def _start_bucket(self, number: int) -> None:
        bucket = self._buckets[number]
        bucket.pack()
        if self._queue.is_outdated:
            bucket.vector[:1] = math.nan
        multiply_by_samples(bucket.vector, self._weights[self._transport.rank])
        if self._link:
            self._link.all_reduce(bucket.vector)
        else:
            self._sums.append(self._bucket_group.all_reduce(bucket.vector))

    async def _sum_buckets(self) -> bool:
        """All-reduce the remaining buckets. Return False if a gradient grew after its bucket was sent, to resend all.

        A worker reports that by a NaN in the last bucket. On a GPU, reading the NaN or the marks of missing gradients
        would need a device sync, so the hosts add up flags instead.
        """
        while self._queue.started < len(self._buckets):
            if not self._has_room():
                await self._rendezvous.wait([self._sums[-_MOST_OPEN_SUMS]])
            self._queue.start_next()
        is_outdated = self._queue.finish()
        if not self._link:
            await self._finish_sums()
            return not (self._tracker and self._buckets[-1].vector[:1].isnan().any())
        flags = self._flag_gradients(torch.float32)
        flags[-1] = is_outdated
        await self._finish_sums(flags)
        self._present = set(compress(self.parameters, flags.tolist()))
        return not flags[-1]

    async def _finish_sums(self, flags: Tensor | None = None) -> None:
        """Wait for all started all-reduces. Also sum the CPU tensor `flags`, which must start after the GPU's sums."""
        sums = self._sums
        self._sums = []
        if self._link:
            sums += self._link.start()  # through the host, this waits for the device's own work
        if flags is not None:
            sums.append(self._transport.all_reduce(flags))
        await self._rendezvous.wait_on_device(sums)
        if self._link:
            self._link.finish()

    def _pack_for_codec(self, number: int) -> None:
        self._buckets[number].pack()
        if self._extra_scale is not None:
            self._buckets[number].vector.div_(self._extra_scale)

    async def _reduce_encoded(self, codec: Reducer) -> None:
        """Average compressed gradients. The codec loses missing gradients, inf and nan, so flags are gathered too."""
        transport = self._transport
        vector = self._vector
        if not isinstance(codec, BucketedCast):
            self._pack_for_codec(0)
        own = self._flag_gradients(torch.uint8)
        if weight := self._weights[transport.rank]:
            own[-1] = not codec.submit(vector, vector[:0], weight)
        else:
            codec.submit_empty(vector)
        table = own.repeat(transport.size, 1)
        await self._rendezvous.wait([*codec.started, transport.all_gather(own, table)])
        with self._rendezvous.waiting():
            await codec.complete()
        if self._link:
            self._link.finish()
        *are_present, is_non_finite = table.any(0).tolist()
        if is_non_finite:
            vector.fill_(math.nan)
        else:
            with self._rendezvous.waiting():
                vector.copy_(await codec.reduce(vector, self._weights, 0))
            if self._extra_scale is not None:
                vector.mul_(self._extra_scale)
        self._present = set(compress(self.parameters, are_present))
        for bucket in self._buckets:
            self._unpack(bucket)

    # At the end of a round.

    def may_apply(self, merged: Tensor) -> bool:
        return True

    def set_lr_factor(self, factor: float) -> None:
        if self._codec:
            self._codec.set_lr_factor(factor)

    def state_dict(self) -> tuple[dict[str, Any], dict[str, Any]]:
        """Return the codec's per-worker state and its replicated state; both are empty without a codec.

        If the optional key "loss_scale" is missing, the residuals have the scale of the script's GradScaler.
        """
        if not self._codec:
            return {}, {}
        own, replicated = self._codec.state_dict()
        return own, replicated | {"loss_scale": self._codec_scale}

    def load_state_dict(self, own: dict[str, Any], replicated: dict[str, Any]) -> None:
        if self._codec:
            replicated = dict(replicated)
            self._codec_scale = replicated.pop("loss_scale", None)
            self._codec.load_state_dict(own, replicated)

    def close(self) -> None:
        self._queue.close()
        if self._tracker:
            self._tracker.close()
        self._tracker = None
