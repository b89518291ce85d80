"""Tells which parts of a flat gradient are complete, while the backward pass still computes the others."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

from torch import Tensor

from nnlo.model.backward.linear_grad import AutogradGraph
from nnlo.tensors.flat import Layout

_LEAST_TAPERED_BYTES = 1 << 20


class GradientTracker:
    """Hooks into the backward pass, behind the hooks that write the flat gradient; see `FlatGradients.track`.

    A part is a run of whole parameters. The last parameters come first, since a backward pass reaches them in about
    that order. A parameter may get its gradient in several steps, as with some kinds of activation checkpointing. So
    the first pass is only watched, and once a pass has shown such steps, no part counts as complete any more.

    Args:
        nbytes: The size of a part; see `split_into_runs`.
        on_gradient: Called with the index of each parameter that gets a gradient.

    Attributes:
        parts: The range of each part in the flat vector.
        part_of: The number of each parameter's part.
        accumulates_twice: Whether a parameter has ever got a gradient after it had counted as complete.
    """

    def __init__(
        self, parameters: Sequence[Tensor], layout: Layout, nbytes: int, on_gradient: Callable[[int], None]
    ) -> None:
        slots = layout.parameters
        self._parameters = parameters
        self._runs = split_into_runs(layout, nbytes)
        self.parts = [slice(slots[run[0]].offset, slots[run[-1]].offset + slots[run[-1]].size) for run in self._runs]
        self.part_of = {index: number for number, run in enumerate(self._runs) for index in run}
        self.accumulates_twice = False
        self._pending: list[set[int]] = []  # of each part, during a pass
        self._undefined: set[int] = set()
        self._outside_graph: set[int] = set()
        self._is_watching = True
        self._has_unused = False
        self._graph_hides_parameters = False
        self._hooks = []
        for index, parameter in enumerate(parameters):
            self._hooks.append(parameter.register_hook(partial(self._note_undefined, index)))  # type: ignore[no-untyped-call]
            note = partial(self._note_gradient, on_gradient, index)
            self._hooks.append(parameter.register_post_accumulate_grad_hook(note))  # type: ignore[no-untyped-call]

    def begin(self) -> None:
        """Prepare for the forward and backward pass of a batch."""
        self._pending = [set(run) for run in self._runs]
        self._undefined.clear()
        self._outside_graph.clear()

    def hold(self) -> None:
        """Ignore all backward passes until the next `begin`."""
        self._pending = []

    def skip_unused(self, loss: Tensor) -> list[int]:
        """Count the parameters as complete that the backward pass of `loss` will not reach; returns their indices.

        The graph is searched only in models that have left a parameter unused before, and not in those that have given
        a gradient to one outside it, as reentrant checkpointing does.
        """
        if self._graph_hides_parameters or not (self._is_watching or self._has_unused):
            return []
        leaves = AutogradGraph(loss).leaves
        self._outside_graph = {index for run in self._pending for index in run if self._parameters[index] not in leaves}
        if self._is_watching:
            return []
        for pending in self._pending:
            pending.difference_update(self._outside_graph)
        return list(self._outside_graph)

    def is_complete(self, number: int) -> bool:
        """During a pass, whether it will write nothing more to this part."""
        return not (self._is_watching or self.accumulates_twice or self._pending[number])

    def end(self) -> None:
        """Note that the backward pass is over."""
        self._has_unused |= any(self._pending)
        self._is_watching = False
        self._pending = []

    def close(self) -> None:
        """Remove the hooks."""
        for hook in self._hooks:
            hook.remove()

    def _note_undefined(self, index: int, gradient: Tensor | None) -> None:
        if gradient is None:  # as a user's own autograd function may return
            self._undefined.add(index)

    def _note_gradient(self, on_gradient: Callable[[int], None], index: int, parameter: Tensor) -> None:
        if not self._pending:
            return
        pending = self._pending[self.part_of[index]]
        self._graph_hides_parameters |= index in self._outside_graph
        self.accumulates_twice |= index not in pending
        if index not in self._undefined:  # else it may be marked as missing once the pass is over
            pending.discard(index)
        on_gradient(index)


def split_into_runs(layout: Layout, nbytes: int, tapers: bool = True) -> list[range]:
    """The indices of the parameters in each part, from the end of the vector to its start.

    A part ends with the parameter that brings it to `nbytes`. If the parts taper, the last ones get smaller, since the
    backward pass ends before they have travelled.
    """
    least = min(nbytes, max(nbytes // 4, _LEAST_TAPERED_BYTES)) if tapers else nbytes
    remaining = layout.numel * layout.dtype.itemsize
    runs = []
    stop = len(layout.parameters)
    size = 0
    for index in reversed(range(stop)):
        size += layout.parameters[index].size * layout.dtype.itemsize
        if size >= max(least, min(nbytes, remaining // 3)) or index == 0:
            runs.append(range(index, stop))
            stop = index
            remaining -= size
            size = 0
    return runs
