"""Scores batches on one rank, and repeats the pass in smaller batches if it has run out of device memory.

With split batches, a validation or a test takes the global batch on one device, which may hold little more than a
rank's part of it. The global batch stays the first choice, since a summed or a contrastive loss depends on the size.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from itertools import count
from typing import Any, TypeVar

import torch
from torch import nn

from nnlo.data.loader import Batch, BatchLoader
from nnlo.data.plan import ValidationDataPlan
from nnlo.errors import describe_error
from nnlo.logs import LOG
from nnlo.model import Loss, Metric
from nnlo.model.replica import move_batch
from nnlo.model.step.evaluation import BatchScore, Evaluation
from nnlo.runtime.accelerator import use_device
from nnlo.runtime.out_of_memory import OutOfDeviceMemory, find_out_of_memory
from nnlo.runtime.rng import RngState
from nnlo.runtime.watchdog import watched_batches
from nnlo.tensors.placement import device_of
from nnlo.tensors.staging import Staging

T = TypeVar("T")


@dataclass(eq=False)
class Scorer:
    """One rank's part in one pass over some data, with the model and the loss on one device.

    The caller sets eval mode and turns gradients off. With a seed, it also restores the random generators.

    Args:
        seed: Gives each batch its random numbers, which are then the same on whichever rank. None seeds nothing.
        check: Is called before each batch, and may end the pass by an exception.
    """

    module: nn.Module
    loss: Loss
    metrics: Sequence[Metric]
    seed: int | None
    check: Callable[[], None] | None = None

    def __post_init__(self) -> None:
        self.tracker = self.loss.step.tracker
        self.device = device_of(self.module)
        self.evaluation = Evaluation(self.loss, self.metrics)
        self.watch_next: Callable[[], AbstractContextManager[object]] = nullcontext  # for one batch
        use_device(self.device)  # a validation may have a thread of its own
        self._staging = Staging(self.device)

    def begin_batch(self, number: int, batch: Batch) -> tuple[Any, Any]:
        """Seed the generators for the batch with this number in the pass; returns its `x` and `y` on the device."""
        if self.check:
            self.check()
        if self.seed is not None:
            RngState.seed(self.seed + number)
        return move_batch(self._staging, (batch.x, batch.y))

    def hand_scores(self, number: int, batch: Batch, take: Callable[[BatchScore], None]) -> None:
        """Hand `take` the score of a batch, or of each micro-batch. None is kept: it may use the batch's memory."""
        x, y = self.begin_batch(number, batch)
        with self.watch_next():
            for score in self.evaluation.score_parts(self.module, x, y, batch.samples):
                take(score)
        self.watch_next = nullcontext

    def finish(self, batches: Iterable[Batch], first: int = 0) -> dict[str, float]:
        """Add all remaining batches, which begin with number `first`; returns the loss and the metrics by name."""
        numbers = count(first)  # `enumerate` would keep a batch while the next is read
        for batch in watched_batches(batches):
            self.hand_scores(next(numbers), batch, self.evaluation.add)
            del batch
        return self.evaluation.compute()


@dataclass(eq=False)
class BatchFallback:
    """One rank's validation or test batches, which become smaller if the device runs out of memory.

    Attributes:
        plan: The data in the batches that are in use.
        rank_batch: The size to fall back on; None if the batches must stay as they are.
        is_shared: Whether this rank reads only some of the batches.
        subject: What the messages call a pass.
        size: The size of the smaller batches; None while the first batches are in use.
    """

    plan: ValidationDataPlan
    dtype: torch.dtype
    rank_batch: int | None = None
    is_shared: bool = False
    subject: str = "the validation"

    def __post_init__(self) -> None:
        self.size: int | None = None
        self._first_plan = self.plan
        self._loader: BatchLoader | None = None

    def open_loader(self, size: int | None = None) -> BatchLoader:
        """The loader of the batches that are in use, after `use_size(size)`."""
        self.use_size(size)
        if self._loader is None:
            self._loader = self.plan.open_loader(self.dtype, self.is_shared)
        return self._loader

    def use_size(self, size: int | None) -> None:
        """Go on in batches of `size`, unless it is None, or the batches are already as small or cannot be cut."""
        if size is not None and self._can_cut_to(size):
            assert self._first_plan.in_batches_of is not None
            self.plan = self._first_plan.in_batches_of(size)
            self.size = size
            self._loader = None

    @property
    def can_shrink(self) -> bool:
        """Whether a pass that runs out of memory will be repeated."""
        return self.rank_batch is not None and self._can_cut_to(self.rank_batch)

    def _can_cut_to(self, size: int) -> bool:
        source = self.plan.source
        if self._first_plan.in_batches_of is None or source is None:
            return False
        return size < min(source.batch, self.plan.samples or source.batch)

    def run(self, work: Callable[[], T]) -> T:
        """Call `work`, which makes a whole pass. Repeat the call in smaller batches if memory has run out."""
        while True:
            try:
                return work()
            except Exception as error:
                self.recover(error)

    def recover(self, error: Exception) -> None:
        """Go on in smaller batches if `error` is a lack of memory and the batches can shrink; otherwise raise it.

        Repeat the pass outside the `except` block: the traceback keeps the tensors of the failed batch alive.
        """
        cause = find_out_of_memory(error)
        if cause is None:
            raise error
        problem = f"{self.subject} has run out of device memory"
        if not self.can_shrink:
            fix = "give a smaller --val-batch (val_batch)"
            if self._first_plan.in_batches_of is None:
                fix += ", or smaller batches if your data make their own"
            fix += "; --micro-batch (micro_batch) makes the passes of the training smaller too"
            raise OutOfDeviceMemory(f"{problem}: {fix} ({describe_error(cause)})") from error
        self.use_size(self.rank_batch)
        LOG.warning(
            "%s, so it is repeated in batches of %d, a rank's part of a training batch, and the run keeps that size. "
            "This can change a loss that is no mean over samples: to choose the size, give --val-batch (val_batch)",
            problem,
            self.size,
        )
