"""Reduces a gradient over all workers in buckets, while the backward pass still computes the rest of it.

A bucket is a run of whole parameters of about a given number of bytes. The last parameters come first, since a backward
pass reaches them in about that order. Collectives are matched by the order in which they start, so every worker starts
its buckets in the same order, whatever the order of its gradients: a bucket waits for the one before it, and those that
have not started when the backward pass is over are started then.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Generic, TypeVar

from torch import Tensor, nn

from nnlo.errors import TrainingError
from nnlo.tensors.flat import Layout, is_all_finite
from nnlo.tensors.ops import multiply_by_samples

T = TypeVar("T")


class Buckets(Generic[T]):
    """Hooks into the backward pass, and starts the reduction of each bucket as soon as it is complete.

    No bucket starts early until one backward pass has shown that no parameter gets its gradient in several steps, as
    with some kinds of activation checkpointing: a bucket must not be written any more once it has started.

    Args:
        module: The model.
        layout: Its layout.
        gradient: The memory of its gradients, shape (layout.numel,).
        buffers: Its float buffers.
        reduce: Starts to sum a tensor over all workers, in place.
        progress: Keeps such sums moving while the backward pass occupies the processor.
        nbytes: The size of a bucket.

    Attributes:
        is_finite: After `finish`, whether this worker has a gradient and it is finite. If inf or nan are found before
            the first bucket starts, zeros are summed instead.
        poisoned_sum: Whether they were found later, and so have entered the sum.
    """

    def __init__(
        self,
        module: nn.Module,
        layout: Layout,
        gradient: Tensor,
        buffers: Tensor,
        reduce: Callable[[Tensor], T],
        progress: Callable[[], None],
        nbytes: int,
    ) -> None:
        self.is_finite = False
        self.poisoned_sum = False
        self._layout = layout
        self._gradient = gradient
        self._buffers = buffers
        self._reduce = reduce
        self._progress = progress
        self._buckets = assign_buckets(layout, nbytes)
        self._bucket_of = {index: number for number, bucket in enumerate(self._buckets) for index in bucket}
        self._in_backward = False
        self._has_seen_backward = False
        self._accumulates_twice = False
        self._samples = 0
        self._started: list[T] = []
        self._missing: list[set[int]] = []
        trained = [parameter for parameter in module.parameters() if parameter.requires_grad]
        self._hooks = [
            parameter.register_post_accumulate_grad_hook(partial(self._on_gradient, k))  # type: ignore[no-untyped-call]
            for k, parameter in enumerate(trained)
        ]

    def begin(self, samples: int) -> None:
        """Prepare for the backward pass of a batch of `samples`; 0 if this worker has no batch."""
        self._in_backward = True
        self._samples = samples
        self._started = []
        self._missing = [set(bucket) for bucket in self._buckets]
        self.is_finite = samples > 0
        self.poisoned_sum = False

    def finish(self) -> list[T]:
        """Start the remaining buckets; once all that is returned is ready, the gradient is the weighted sum."""
        self._in_backward = False
        self._has_seen_backward |= self._samples > 0
        checked = not self._started
        if checked:
            self.is_finite = self.is_finite and self._is_finite(self._gradient) and self._is_finite(self._buffers)
            if not self.is_finite:
                self._gradient.zero_()
        while len(self._started) < len(self._buckets):
            self._start_next(checked)
        return self._started

    def close(self) -> None:
        """Remove the hooks from the module."""
        for hook in self._hooks:
            hook.remove()

    def _on_gradient(self, index: int, parameter: Tensor) -> None:
        if not self._in_backward:
            return
        number = self._bucket_of[index]
        if index not in self._missing[number]:
            self._accumulates_twice = True
            if number < len(self._started):
                raise TrainingError(
                    f"the backward pass adds to the gradient of '{self._layout.parameters[index].name}' in several "
                    "steps, when it is on its way already: give --bucket-mib 0"
                )
        if self._may_be_missing(index, parameter):
            return  # it may be marked as missing once the pass is over, so its bucket has to wait
        self._missing[number].discard(index)
        while self._has_seen_backward and not self._accumulates_twice and self._can_start_next():
            self._start_next(checked=not self._started)
        if self._started:
            self._progress()

    def _may_be_missing(self, index: int, parameter: Tensor) -> bool:
        return parameter.grad is not None and not parameter.grad.any()

    def _is_finite(self, tensor: Tensor) -> bool:
        return is_all_finite(tensor)

    def _can_start_next(self) -> bool:
        number = len(self._started)
        if number == len(self._buckets) or self._missing[number]:
            return False
        return number > 0 or (self._is_finite(self._next_gradient()) and self._is_finite(self._buffers))

    def _next_gradient(self) -> Tensor:
        """The gradient of the bucket that starts next."""
        bucket = self._buckets[len(self._started)]
        first = self._layout.parameters[bucket[0]]
        last = self._layout.parameters[bucket[-1]]
        return self._gradient[first.offset : last.offset + last.size]

    def _start_next(self, checked: bool) -> None:
        """Start the next bucket; `checked` says that it need not be searched for inf and nan."""
        gradient = self._next_gradient()
        if self.is_finite and not checked and not self._is_finite(gradient):
            self.is_finite = False
            self.poisoned_sum = True
        self._started.append(self._reduce(multiply_by_samples(gradient, self._samples)))


def assign_buckets(layout: Layout, nbytes: int) -> list[range]:
    """The indices of the parameters in each bucket, from the end of the vector to its start.

    A bucket is complete with the parameter that brings it to `nbytes` or more.
    """
    buckets = []
    stop = len(layout.parameters)
    size = 0
    for index in reversed(range(stop)):
        size += layout.parameters[index].size * layout.dtype.itemsize
        if size >= nbytes or index == 0:
            buckets.append(range(index, stop))
            stop = index
            size = 0
    return buckets
