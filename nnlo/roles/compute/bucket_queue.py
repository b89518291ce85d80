"""Starts the parts of a gradient on their way to peers or servers, as the backward pass completes them."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass, field

import torch

from nnlo.comm.base import BackgroundProgress
from nnlo.model.backward.gradient_tracker import GradientTracker
from nnlo.roles.plan import ExchangePlan, StepKind
from nnlo.training.plan.job_plan import JobPlan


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
    """Starts buckets in their order: during the backward pass those that are complete, and the rest at `finish`.

    Attributes:
        count: The number of buckets.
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
