"""Scores batches on one rank."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from itertools import count
from typing import Any

from torch import nn

from nnlo.data.loader import Batch
from nnlo.model import Loss, Metric
from nnlo.model.replica import move_batch
from nnlo.model.step import BatchScore, Evaluation
from nnlo.runtime.accelerator import use_device
from nnlo.runtime.rng import RngState
from nnlo.runtime.watchdog import watched_batches
from nnlo.tensors.placement import device_of
from nnlo.tensors.staging import Staging


class Scorer:
    """One rank's part in one pass over some data.

    The caller sets eval mode and turns gradients off. With a seed, it also restores the random generators.

    Args:
        module: The model, on its device.
        loss: The loss with its step, on the same device.
        metrics: The metrics.
        seed: Gives each batch its random numbers, which are then the same on whichever rank. None seeds nothing.

    Attributes:
        evaluation: Adds up the scores.
        watch_next: A context for the next batch alone.
    """

    def __init__(self, module: nn.Module, loss: Loss, metrics: Sequence[Metric], seed: int | None) -> None:
        self.module = module
        self.metrics = metrics
        self.loss = loss
        self.tracker = loss.step.tracker
        self.device = device_of(module)
        self.evaluation = Evaluation(loss, metrics)
        self.watch_next: Callable[[], AbstractContextManager[object]] = nullcontext
        self._seed = seed
        use_device(self.device)  # a validation may have a thread of its own
        self._staging = Staging(self.device)

    def begin_batch(self, number: int, batch: Batch) -> tuple[Any, Any]:
        """Seed the generators for the batch with this number in the pass; returns its `x` and `y` on the device."""
        if self._seed is not None:
            RngState.seed(self._seed + number)
        return move_batch(self._staging, (batch.x, batch.y))

    def score(self, number: int, batch: Batch) -> Iterator[BatchScore]:
        """Yield the score of a batch, or the scores of its micro-batches."""
        x, y = self.begin_batch(number, batch)
        with self.watch_next():
            yield from self.evaluation.score_parts(self.module, x, y, batch.samples)
        self.watch_next = nullcontext

    def hand_scores(self, number: int, batch: Batch, take: Callable[[BatchScore], None]) -> None:
        """Hand each score of a batch to `take`, and keep none, since a score may refer to the batch's memory."""
        for score in self.score(number, batch):
            take(score)

    def finish(self, batches: Iterable[Batch], first: int = 0) -> dict[str, float]:
        """Add all remaining batches, which begin with number `first`; returns the loss and the metrics by name."""
        numbers = count(first)  # `enumerate` would keep a batch while the next is read
        for batch in watched_batches(batches):
            self.hand_scores(next(numbers), batch, self.evaluation.add)
            del batch
        return self.evaluation.compute()
