"""Reads batches and computes their gradients on a rank that trains, with the model laid out in flat memory."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from torch import Tensor

from nnlo.comm.base import Transport
from nnlo.data.loader import Batch
from nnlo.data.scheduler import BatchSpan
from nnlo.model import BatchGradient, RemoteGradient
from nnlo.roles.compute.prefetch import Prefetcher
from nnlo.roles.context import RankContext
from nnlo.tensors.flat import Arena, Flat
from nnlo.training.job import Job
from nnlo.training.seeds import random_state, set_random_state


@dataclass
class ComputeResult:
    """The batches computed for one update: `first` to `first + count - 1` of an epoch, with `samples` samples in all.

    `busy`: the seconds that they took. `ended`: the user's generator has ended. `unread`: the number of samples in a
    batch that could not be read, which is then the only one.
    """

    epoch: int
    first: int
    count: int = 0
    samples: int = 0
    busy: float = 0.0
    ended: bool = False
    unread: int = 0

    @property
    def busy_us(self) -> int:
        return round(1e6 * self.busy)


class GradientEngine:
    """Computes gradients of batches at the weights `x` into `gradient`, both of shape (n,).

    Loss and metrics, summed over samples, are added to `sums`. The float buffers lie in the arena `up`. `waited`: the
    seconds since the last batch that this rank has waited for others of its team.
    """

    def __init__(
        self, transport: Transport, job: Job, setup: RankContext, x: Tensor, gradient: Tensor, up: Arena, sums: Tensor
    ) -> None:
        self._transport, self._sums = transport, sums
        self.flat = Flat(setup.module, setup.layout, x, up.buffers, adopts=setup.common is not None)
        self._gradient, self._replica, how = gradient, setup.replica, (job.loss, job.metrics, job.amp)
        self._step = (
            RemoteGradient(setup.replica, self.flat, gradient, *how)
            if setup.replica
            else BatchGradient(setup.module, setup.layout, gradient, *how)
        )
        self.kept = up.buffers.clone()
        self.waited = 0.0
        self._watchdog, self._time_slice, self._delay = setup.watchdog, setup.time_slice, job.delay
        self._skips = job.survival.on_bad_file == "skip"
        self.prefetch = Prefetcher(transport, setup.intake.feed(setup.layout.dtype), self._skips)

    def add(self, dealt: BatchSpan) -> None:
        """Add a range of batches to compute."""
        self.prefetch.add(dealt)

    async def deal_again(self, dealt: Sequence[BatchSpan]) -> None:
        """Replace all ranges that are still to be computed by these."""
        self.prefetch.restart(dealt)

    async def next(self) -> Batch | None:
        """The next batch; None if the user's generator has ended."""
        return await self.prefetch.next()

    async def end(self) -> None:
        """Called once there is nothing more to compute."""
        self._step.close()

    async def one(self, batch: Batch, before: Callable[[int], None], after: Callable[[int], None]) -> None:
        """Compute the gradient of a batch; `before` and `after` are called with its number of samples."""
        await self._transport.compute(partial(self._compute, batch, before, after), batch.samples)

    async def work(
        self, most: int, before: Callable[[int], None], after: Callable[[int], None],
        deal: Callable[[], None] | None = None,
    ) -> ComputeResult:  # fmt: skip
        """Compute the gradients of at most `most` batches; `before` and `after` are called for each, as in `one`.

        All are from one range unless `deal` is given: it is called before each batch, to add the next range in time.
        """
        self._sums.zero_()
        self.keep_buffers()
        first = self.prefetch.ranges[0]
        done = ComputeResult(first.epoch, first.first)
        over = None  # the number of batches done when the generator last ended
        while done.count < (most if deal else min(most, first.count)):
            self._watchdog.begin()
            if deal:
                deal()
            if done.count and self._skips and (coming := await self.prefetch.peek()) and coming.fault:
                break
            batch = await self.next()
            if batch is None:
                done.ended = True
                if deal is None or over == done.count:
                    break
                over = done.count
                continue
            if batch.fault is not None:
                done.unread, done.count = batch.samples, 1
                break
            began = self._transport.clock()
            await self.one(batch, before, after)
            if self._delay is not None:
                await self._transport.wait([], self._transport.clock() + self._delay(self._transport.id))
            done.busy += self._transport.clock() - began - self.waited
            self.waited = 0.0
            self._transport.trace.add("compute", began, batch.samples)
            done.samples, done.count = done.samples + batch.samples, done.count + 1
        self._watchdog.end()
        return done

    async def state_dict(self) -> dict[str, Any]:
        """The state of the random generators, here and on a GPU, and the loss scale of fp16."""
        there = self._replica.random_state() if self._replica else None
        return {"random": random_state(), "step": self._step.state_dict(), "device": there}

    async def load_state_dict(self, state: dict[str, Any]) -> None:
        set_random_state(state["random"])
        self._step.load_state_dict(state["step"])
        if self._replica and state.get("device") is not None:
            self._replica.set_random_state(state["device"])

    def keep_buffers(self) -> None:
        """Save the float buffers for `restore_buffers`."""
        if self.kept.numel():
            self.kept.copy_(self.flat.buffers)

    def restore_buffers(self) -> None:
        """Return to the float buffers from before the last `work`, whose update is dropped."""
        self.flat.buffers.copy_(self.kept)

    def _compute(self, batch: Batch, before: Callable[[int], None], after: Callable[[int], None]) -> None:
        before(batch.samples)
        self._step(batch.x, batch.y, self._sums)
        after(batch.samples)
        self._time_slice.count()
