"""Reduces a gradient over all workers in buckets, while the backward pass still computes the rest of it.

A bucket is a part of the gradient, as a `GradientTracker` cuts it. Collectives are matched by the order in which they
start, so every worker starts its buckets in the same order, whatever the order of its gradients: a bucket waits for the
one before it, and those that have not started when the backward pass is over are started then.
Buckets have a duplicate of the workers' group, so they need no order against gathers or BatchNorm's sums.

Between CPU hosts, a bucket has by default 1 MiB for each host, up to 32 MiB. If that gives fewer than four buckets, it
shrinks to a quarter of the gradient, but not below 1 MiB, nor below twice the shortest sum that takes the ring. The
last buckets shrink to a quarter of the size, though not below 1 MiB, since no computation hides them. The first
backward pass is only watched. A worker without samples starts its buckets at once. MPI moves data only when it is
called, so a second thread calls it every 1.5 ms, or 0.3 ms after a transfer has ended.

`torch.distributed` needs one order of all collectives, since starting one may block until all workers have started it.
If a step of `fit` makes calls, a bucket therefore leaves early only if no worker waits in a call; a worker without
samples starts its buckets after the calls. In a custom loop on GPUs, a gather or BatchNorm's sum uses
`torch.distributed` if all workers have started equally many buckets, and otherwise goes through the host and MPI.
Beside a DDP or FSDP2 model that uses the same group, the gradients of other parameters travel after the pass.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from typing import NamedTuple

import torch
from torch import Tensor

from nnlo.comm.base import BackgroundProgress
from nnlo.errors import TrainingError
from nnlo.model.backward.flat_grad import FlatGradients
from nnlo.model.backward.gradient_tracker import GradientTracker
from nnlo.roles.compute.device_link import DeviceLink
from nnlo.roles.plan import ExchangePlan, StepKind
from nnlo.tensors.flat import is_all_finite
from nnlo.tensors.ops import multiply_by_samples
from nnlo.training.plan.job_plan import JobPlan


class BucketSource(NamedTuple):
    """The gradient that is cut into buckets.

    Attributes:
        read_buffers: Brings the vector of the model's float buffers up to date, and returns it.
        nbytes: The size of a bucket.
        get_weight: During a backward pass, the weight of its batch; None if that is the number of its samples.
        ask_others: If starting a bucket may block the calls of a step, tells whether the next bucket may start now.
    """

    gradients: FlatGradients
    read_buffers: Callable[[], Tensor]
    nbytes: int
    get_weight: Callable[[], float | None] | None = None
    ask_others: Callable[[], bool] | None = None

    def may_start(self) -> bool:
        """Whether the other workers let the next bucket start during the backward pass. This may wait for them."""
        return self.ask_others is None or self.ask_others()


@dataclass(eq=False)
class Buckets:
    """Starts the reduction of each bucket, multiplied by the weight of the batch, as soon as it is complete.

    Args:
        reduce: Adds the sum of a tensor over all workers, in place, to the exchange of `link`.
        is_finite: Whether a tensor is free of inf and nan, as far as that is to be checked here.

    Attributes:
        poisoned_sum: After `finish`, whether inf or nan have entered the sum. If they are found before the first bucket
            starts, zeros are summed instead.
    """

    source: BucketSource
    link: DeviceLink
    reduce: Callable[[Tensor], None]
    is_finite: Callable[[Tensor], bool] = is_all_finite

    def __post_init__(self) -> None:
        self.poisoned_sum = False
        link = self.link
        tracker = self.source.gradients.track(self.source.nbytes, self._on_gradient)
        self._buckets = [self.source.gradients.vector[part] for part in tracker.parts]
        self._queue = BucketQueue(
            len(self._buckets), self._start, link.background, link.is_done, self._may_start, tracker
        )
        self.source.gradients.during_backward = self._queue.during_backward
        self._weight: float = 0

    @property
    def has_started(self) -> bool:
        """Whether a bucket has started since the last `finish`."""
        return self._queue.started > 0

    def begin(self, samples: int) -> None:
        """Prepare for the backward pass of a batch of `samples`. Without any, all buckets may start at once."""
        self._weight = samples
        if not (samples or self.source.ask_others):
            self._queue.start_rest()

    def finish(self, weight: float) -> bool:
        """Start the remaining buckets of a batch of this `weight`; 0 if this worker has no batch.

        Returns:
            Whether this worker has a finite gradient.
        """
        if not self._queue.started:
            self.poisoned_sum = False
            if weight and not all(map(self.is_finite, (self.source.gradients.vector, self.source.read_buffers()))):
                weight = 0
            for bucket in self._buckets:
                self.reduce(multiply_by_samples(bucket, weight))
        else:
            self._weight = weight
            self._queue.finish()
        return weight > 0 and not self.poisoned_sum

    def close(self) -> None:
        """Remove the hooks from the module."""
        self._queue.close()
        self.source.gradients.stop_tracking()

    def _on_gradient(self, index: int) -> None:
        self._queue.on_gradient(index)
        if self._queue.is_outdated:
            name = self.source.gradients.layout.parameters[index].name
            raise TrainingError(
                f"the backward pass adds to the gradient of '{name}' in several steps, while that gradient is already "
                "being sent: give --bucket-mib 0"
            )

    def _may_start(self) -> bool:
        if self.source.get_weight:
            self._weight = self.source.get_weight() or 0
        if not self._weight:  # the gradient of a mean over nothing is replaced after the pass
            return False
        if not (self.has_started or all(map(self.is_finite, (self._buckets[0], self.source.read_buffers())))):
            return False
        return self.source.may_start()

    def _start(self, number: int) -> None:
        bucket = self._buckets[number]
        self.poisoned_sum = number > 0 and (self.poisoned_sum or not self.is_finite(bucket))
        self.reduce(multiply_by_samples(bucket, self._weight))


def find_bucket_obstacle(job: JobPlan, plan: ExchangePlan) -> str | None:
    """Why no part of a gradient is final before its backward pass has ended; None if nothing is in the way."""
    if job.amp is torch.float16 or job.loss.step.loss_scale:
        return "a loss scale may repeat that pass: compute in bf16"
    if job.topology.processes > 1:
        return "a team adds them up first: drop --n-processes"
    if plan.step is not StepKind.GRADIENT and not job.kind.is_loop:
        return "the step or the optimizer runs that pass itself"
    return None


@dataclass(eq=False)
class BucketQueue:
    """Sends the buckets of a gradient to peers or servers, in order, as the backward pass completes them.

    `finish` starts the buckets that are left.

    Attributes:
        start: Starts the bucket with this number.
        background: Keeps the buckets moving while the backward pass computes.
        is_done: Tells `background` whether the buckets that have started are complete.
        may_start: During the pass, whether the next bucket may start now.
        tracker: Knows which buckets are complete, and calls `on_gradient`.
        started: The number of buckets that have started.
        is_outdated: Whether the pass has added to a bucket that had started.
    """

    count: int
    start: Callable[[int], None]
    background: BackgroundProgress
    is_done: Callable[[], bool]
    may_start: Callable[[], object] = field(default=lambda: True)
    tracker: GradientTracker | None = None
    started: int = 0
    is_outdated: bool = False

    def during_backward(self) -> AbstractContextManager[None]:
        """The context for a backward pass in which buckets may start."""
        return self.background.running(self.is_done)

    def on_gradient(self, index: int) -> None:
        """Called when the parameter with this index has got a gradient."""
        assert self.tracker is not None
        self.is_outdated |= self.tracker.part_of[index] < self.started
        if not self.background.can_run:  # then MPI may forbid calls from the thread of this pass too
            return
        while self.started < self.count and self.tracker.is_complete(self.started) and self.may_start():
            with self.background.paused():
                self.start_next()

    def start_next(self) -> None:
        self.started += 1
        self.start(self.started - 1)

    def start_rest(self) -> None:
        while self.started < self.count:
            self.start_next()

    def finish(self) -> bool:
        """Start the remaining buckets, and prepare for the next pass; returns whether a bucket is outdated."""
        self.start_rest()
        is_outdated = self.is_outdated
        self.started = 0
        self.is_outdated = False
        return is_outdated

    def close(self) -> None:
        """Drop the functions, whose cycle with their owner would hold its memory."""
        self.start = lambda number: None
        self.is_done = lambda: True
        self.may_start = lambda: False
