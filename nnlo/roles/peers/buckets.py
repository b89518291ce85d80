"""Reduces a gradient over all workers in buckets, while the backward pass still computes the rest of it.

A bucket is a part of the gradient, as a `GradientTracker` cuts it. Collectives are matched by the order in which they
start, so every worker starts its buckets in the same order, whatever the order of its gradients: a bucket waits for the
one before it, and those that have not started when the backward pass is over are started then.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Generic, NamedTuple, TypeVar

from torch import Tensor

from nnlo.errors import TrainingError
from nnlo.model.backward.flat_grad import FlatGradients
from nnlo.tensors.flat import is_all_finite
from nnlo.tensors.ops import multiply_by_samples

T = TypeVar("T")


class BucketSource(NamedTuple):
    """The gradient that is cut into buckets.

    Attributes:
        gradients: Collects it.
        buffers: The model's float buffers.
        nbytes: The size of a bucket.
        get_weight: During a backward pass, the weight of its batch; None if that is the number of its samples.
    """

    gradients: FlatGradients
    buffers: Tensor
    nbytes: int
    get_weight: Callable[[], float | None] | None = None


@dataclass(eq=False)
class Buckets(Generic[T]):
    """Starts the reduction of each bucket, multiplied by the weight of the batch, as soon as it is complete.

    Args:
        source: The gradient.
        reduce: Starts to sum a tensor over all workers, in place.
        progress: Keeps such sums moving while the backward pass occupies the processor.
        is_finite: Whether a tensor is free of inf and nan, as far as that is to be checked here.

    Attributes:
        poisoned_sum: After `finish`, whether inf or nan have entered the sum. If they are found before the first bucket
            starts, zeros are summed instead.
    """

    source: BucketSource
    reduce: Callable[[Tensor], T]
    progress: Callable[[], None]
    is_finite: Callable[[Tensor], bool] = is_all_finite

    def __post_init__(self) -> None:
        self.poisoned_sum = False
        self._tracker = self.source.gradients.track(self.source.nbytes, self._on_gradient)
        self._buckets = [self.source.gradients.vector[part] for part in self._tracker.parts]
        self._samples = 0
        self._started: list[T] = []

    def begin(self, samples: int) -> None:
        """Prepare for the backward pass of a batch of `samples`."""
        self._samples = samples

    def finish(self, weight: float) -> tuple[list[T], bool]:
        """Start the remaining buckets of a batch of this `weight`; 0 if this worker has no batch.

        Returns:
            What has to be ready for the gradient to be the weighted sum, and whether this worker has a finite one.
        """
        if not self._started:
            self.poisoned_sum = False
            if weight and not all(map(self.is_finite, (self.source.gradients.vector, self.source.buffers))):
                weight = 0
            self._started = [self.reduce(multiply_by_samples(bucket, weight)) for bucket in self._buckets]
        while len(self._started) < len(self._buckets):
            self._start_next(weight)
        started = self._started
        self._started = []
        return started, weight > 0 and not self.poisoned_sum

    def close(self) -> None:
        """Remove the hooks from the module."""
        self.source.gradients.stop_tracking()

    def _on_gradient(self, index: int) -> None:
        if self._tracker.part_of[index] < len(self._started):
            name = self.source.gradients.layout.parameters[index].name
            raise TrainingError(
                f"the backward pass adds to the gradient of '{name}' in several steps, when it is on its way already: "
                "give --bucket-mib 0"
            )
        while len(self._started) < len(self._buckets) and self._tracker.is_complete(len(self._started)):
            weight = self.source.get_weight() if self.source.get_weight else self._samples
            if not weight:  # the gradient of a mean over nothing is replaced after the pass
                break
            if self._started:
                self._start_next(weight)
            elif self.is_finite(self._buckets[0]) and self.is_finite(self.source.buffers):
                self.poisoned_sum = False
                self._started.append(self.reduce(multiply_by_samples(self._buckets[0], weight)))
            else:
                break
        if self._started:
            self.progress()

    def _start_next(self, weight: float) -> None:
        bucket = self._buckets[len(self._started)]
        self.poisoned_sum = self.poisoned_sum or not self.is_finite(bucket)
        self._started.append(self.reduce(multiply_by_samples(bucket, weight)))
