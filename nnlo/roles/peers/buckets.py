"""Reduces a gradient over all workers in buckets, while the backward pass still computes the rest of it.

A bucket is a run of whole parameters of about a given number of bytes. The last parameters come first, since a backward
pass reaches them in about that order. Collectives are matched by the order in which they start, so every worker starts
its buckets in the same order, whatever the order of its gradients: a bucket waits for the one before it, and those that
have not started when the backward pass is over are started then.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from torch import Tensor, nn

from nnlo.comm.base import Waitable
from nnlo.errors import TrainingError
from nnlo.tensors.flat import Layout, finite
from nnlo.tensors.ops import weighted


class Buckets:
    """The buckets of `gradient`, shape (layout.numel,), the memory of the module's gradients.

    `reduce` starts to sum a tensor over all workers, in place, and `progress` keeps such sums moving while the backward
    pass occupies the processor. `buffers` are the module's float buffers. No bucket starts early until one backward
    pass has shown that no parameter gets its gradient in several steps, as with some kinds of activation checkpointing:
    a bucket must not be written any more once it has started.

    After `finish`, `good` says whether this worker's gradient is finite. If inf or nan are found before the first
    bucket starts, zeros are summed instead. Those found later spoil the sum, and `spoils` is set.
    """

    def __init__(
        self,
        module: nn.Module,
        layout: Layout,
        gradient: Tensor,
        buffers: Tensor,
        reduce: Callable[[Tensor], Waitable],
        progress: Callable[[], None],
        nbytes: int,
    ) -> None:
        self.gradient, self.runs = gradient, runs_of(layout, nbytes)
        self.good = self.spoils = False
        self._layout, self._buffers, self._reduce, self._progress = layout, buffers, reduce, progress
        self._part_of = {k: part for part, run in enumerate(self.runs) for k in run}
        self._open, self._watched, self._twice = False, False, False
        self._samples, self._sources = 0, list[Waitable]()
        self._missing = [set(run) for run in self.runs]
        trained = [parameter for parameter in module.parameters() if parameter.requires_grad]
        self._hooks = [
            parameter.register_post_accumulate_grad_hook(partial(self._arrived, k))  # type: ignore[no-untyped-call]
            for k, parameter in enumerate(trained)
        ]

    def close(self) -> None:
        """Remove the hooks from the module."""
        for hook in self._hooks:
            hook.remove()

    def begin(self, samples: int) -> None:
        """Prepare for the backward pass of a batch of `samples`, b_i on worker i; 0 if this worker has no batch."""
        self._open, self._samples, self._sources = True, samples, []
        self._missing = [set(run) for run in self.runs]
        self.good, self.spoils = samples > 0, False

    def finish(self) -> list[Waitable]:
        """Start the remaining buckets; once all sources returned are ready, the gradient is the weighted sum."""
        self._open, self._watched = False, self._watched or self._samples > 0
        if not self._sources:
            self.good = self.good and finite(self.gradient) and finite(self._buffers)
            if not self.good:
                self.gradient.zero_()
            while len(self._sources) < len(self.runs):
                self._start()
        while len(self._sources) < len(self.runs):
            self._check()
            self._start()
        return self._sources

    def _arrived(self, k: int, parameter: Tensor) -> None:
        """Called when parameter `k` has its gradient; ignored unless between `begin` and `finish`."""
        if not self._open:
            return
        part = self._part_of[k]
        if k not in self._missing[part]:
            self._again(k)
        self._missing[part].discard(k)
        while self._watched and not self._twice and self._next_is_due():
            self._check()
            self._start()
        if self._sources:
            self._progress()

    def _again(self, k: int) -> None:
        self._twice = True
        if self._part_of[k] < len(self._sources):
            name = self._layout.parameters[k].name
            raise TrainingError(
                f"the backward pass adds to the gradient of '{name}' in several steps, when it is on its way already: "
                "give --bucket-mib 0"
            )

    def _next_is_due(self) -> bool:
        following = len(self._sources)
        if following == len(self.runs) or self._missing[following]:
            return False
        return following > 0 or (finite(self._next()) and finite(self._buffers))

    def _next(self) -> Tensor:
        """The gradient of the bucket that starts next."""
        run = self.runs[len(self._sources)]
        first, last = self._layout.parameters[run[0]], self._layout.parameters[run[-1]]
        return self.gradient[first.offset : last.offset + last.size]

    def _check(self) -> None:
        """Check that the bucket that starts next is finite; the first has been checked before."""
        if self.good and self._sources and not finite(self._next()):
            self.good, self.spoils = False, True

    def _start(self) -> None:
        self._sources.append(self._reduce(weighted(self._next(), self._samples)))


def runs_of(layout: Layout, nbytes: int) -> list[range]:
    """The parameters of each bucket by their numbers, from the end of the vector to its start.

    A bucket is complete with the parameter that brings it to `nbytes` or more.
    """
    runs, stop, size = [], len(layout.parameters), 0
    for k in reversed(range(stop)):
        size += layout.parameters[k].size * layout.dtype.itemsize
        if size >= nbytes or k == 0:
            runs.append(range(k, stop))
            stop, size = k, 0
    return runs
