"""Collects the gradients of a backward pass in one flat vector.

Torch adds to `parameter.grad` if there is one, and otherwise assigns a new tensor. For a small parameter, `grad` is a
view of the vector, zeroed before each pass. For a large one it is None, and a hook copies the new tensor into the
vector. That takes one pass over the memory instead of two, since nothing is zeroed first and read back. The gradient of
a huge linear layer is not even copied, where it can be computed in the vector (linear_grad.py). A parameter with a
user's post-accumulate hook counts as large, since that hook may assign another tensor to `grad`.

Outside that pass, `grad` is torch's, so a step may call `backward()` and `zero_grad()` for a gradient of its own.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import partial

import torch
from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

from nnlo.errors import TrainingError
from nnlo.model.backward.gradient_tracker import GradientTracker
from nnlo.model.backward.linear_grad import AutogradGraph
from nnlo.tensors.flat import Layout
from nnlo.tensors.hooks import is_users_hook
from nnlo.tensors.missing import mark_missing, mark_present
from nnlo.tensors.named import as_real
from nnlo.torch_compat import accumulation_hooks, tensor_version, zero_all

#: From this number of elements on, the pass over memory that is saved costs more than calling a Python hook.
LARGE = 1 << 16
#: From this number on, the graph is searched for a linear layer's weight.
HUGE = 1 << 20
#: Searching one node of a graph takes about as long as copying this many elements.
NODE_COST = 1 << 12
#: The environment variable that, set to 0, leaves the gradients of all linear layers to torch.
DIRECT_LINEAR_GRAD = "NNLO_DIRECT_LINEAR_GRAD"


class FlatGradients:
    """Collects the gradients of `module` in `vector`, shape (layout.numel,); missing ones are marked.

    The mark is that of `nnlo.tensors.missing`. Call `begin`, `backward` and `end` for each batch.

    Attributes:
        missing: the offsets of the parameters that the last `end` has marked.
        during_backward: gives the context in which a backward pass runs, until `stop_tracking`.
    """

    def __init__(self, module: nn.Module, layout: Layout, vector: Tensor) -> None:
        self.vector = vector
        self.layout = layout
        self._tracker: GradientTracker | None = None
        self.during_backward: Callable[[], AbstractContextManager[None]] = nullcontext
        self._unused: set[int] = set()  # the offsets of the parameters that were marked before the backward pass
        self._small_views: list[Tensor] = []
        self._small_parameters: list[Tensor] = []
        self._versions: list[int] = []
        self._large_views: list[Tensor] = []
        self._large_parameters: list[Tensor] = []
        self._is_collecting = False
        self._is_next_last = False  # whether the next backward pass is the last one of its batch
        self._written: set[int] = set()
        self._small_offsets: list[int] = []
        self._large_offsets: list[int] = []
        self.missing: list[int] = []
        self._hooks: list[RemovableHandle] = []
        self._parameters = [parameter for parameter in module.parameters() if parameter.requires_grad]
        self._direct_candidates: dict[int, Tensor] = {}
        self._hooked: dict[int, tuple[str, Tensor]] = {}  # the large parameters with a user's hook, and their names
        self._hooked_versions: dict[int, int] = {}
        allows_direct = vector.is_cpu and os.environ.get(DIRECT_LINEAR_GRAD) != "0"
        for parameter, slot in zip(self._parameters, layout.parameters, strict=True):
            view = slot.view(vector)
            parameter.grad = None
            is_hooked = any(map(is_users_hook, (accumulation_hooks(parameter) or {}).values()))
            if is_hooked:
                self._hooked[len(self._large_views)] = (slot.name, parameter)
            if not is_hooked and slot.size < LARGE and parameter.dtype == vector.dtype and parameter.is_contiguous():
                view = view.data  # with a version counter of its own, which tells whether torch has added to it
                self._small_views.append(view)
                self._small_offsets.append(slot.offset)
                self._small_parameters.append(parameter)
            else:
                hook = partial(self._store_gradient, len(self._large_views))
                self._hooks.append(parameter.register_post_accumulate_grad_hook(hook))  # type: ignore[no-untyped-call]
                if slot.size >= HUGE and parameter.dim() == 2 and allows_direct and parameter.dtype == vector.dtype:
                    self._direct_candidates[len(self._large_views)] = parameter
                self._large_views.append(view)
                self._large_parameters.append(parameter)
                self._large_offsets.append(slot.offset)

    def track(self, nbytes: int, on_gradient: Callable[[int], None]) -> GradientTracker:
        """From now on, follow which parts of the vector are complete; the arguments are those of the result."""
        self._tracker = GradientTracker(self._parameters, self.layout, nbytes, on_gradient)
        return self._tracker

    def stop_tracking(self) -> None:
        """Remove the hooks that `track` has added."""
        if self._tracker:
            self._tracker.close()
        self._tracker = None
        self.during_backward = nullcontext
        self._unused.clear()

    def begin(self) -> None:
        """Prepare for a backward pass."""
        self._is_next_last = True
        self._unused.clear()
        if self._small_views:
            zero_all(self._small_views)
        self._versions = list(map(tensor_version, self._small_views))
        self._written.clear()

    def hold(self) -> None:
        """Count no part as complete until `release`, since several backward passes add to the vector."""
        self._is_next_last = False

    def release(self) -> None:
        """Say that the next backward pass is the last one of this batch."""
        self._is_next_last = True

    def backward(self, loss: Tensor) -> None:
        """As `loss.backward()`, but huge linear layers write their gradients straight into the vector."""
        for index, (_, hooked) in self._hooked.items():
            self._hooked_versions[index] = tensor_version(hooked)
        self._is_collecting = True
        try:
            # The vector begins with the gradients that the step has left.
            for parameter, view in zip(self._small_parameters, self._small_views, strict=True):
                if parameter.grad is not None:
                    view.add_(parameter.grad)
                parameter.grad = view
            for index, parameter in enumerate(self._large_parameters):
                if parameter.grad is not None:
                    self._store_gradient(index, parameter)
            self._follow_pass(loss)
            leaves = self._register_direct_hooks(AutogradGraph(loss)) if self._direct_candidates else None
            with self.during_backward():
                torch.autograd.backward(loss, inputs=leaves)
        finally:
            self._is_collecting = False
            for parameter in self._small_parameters:
                parameter.grad = None

    def _follow_pass(self, loss: Tensor) -> None:
        """Have the tracker follow the last backward pass, and mark the gradients that it will not give."""
        if self._tracker and self._is_next_last:
            self._tracker.begin()
        self._is_next_last = False
        if self._tracker and (unused := self._tracker.skip_unused(loss)):
            # Earlier micro-batches may have given them a gradient.
            small = zip(self._small_views, self._versions, self._small_offsets, strict=True)
            written = {offset for view, version, offset in small if tensor_version(view) != version}
            written |= {self._large_offsets[index] for index in self._written}
            for slot in (self.layout.parameters[index] for index in unused):
                if slot.offset not in written:
                    mark_missing(slot.view(self.vector))
                    self._unused.add(slot.offset)

    def end(self) -> None:
        """Finish a backward pass: mark the gradients of the parameters that got none."""
        if self._tracker:
            self._tracker.end()
        self.missing = []
        for view, version, offset in zip(self._small_views, self._versions, self._small_offsets, strict=True):
            if tensor_version(view) == version:
                self._note_missing(view, offset)
        for index, view in enumerate(self._large_views):
            if index not in self._written:
                self._note_missing(view, self._large_offsets[index])

    def abandon(self) -> None:
        """In the place of `end`, forget a step that was given up."""
        if self._tracker:
            self._tracker.hold()
        for parameter in self._parameters:
            parameter.grad = None

    def mark_again(self) -> None:
        """Mark the gradients that the last `end` has found missing, after the vector was overwritten."""
        missing = set(self.missing)
        for slot in self.layout.parameters:
            if slot.offset in missing:
                mark_missing(slot.view(self.vector))

    def unmark_written(self) -> None:
        """After `end`, take the early mark from the unused parameters whose `grad` a user's hook has written to."""
        if written := self._unused.difference(self.missing):
            for slot in self.layout.parameters:
                if slot.offset in written:
                    mark_present(slot.view(self.vector))

    def _note_missing(self, view: Tensor, offset: int) -> None:
        self.missing.append(offset)
        if offset not in self._unused:  # else it has its mark, and may be on its way to other ranks
            mark_missing(view)

    def close(self) -> None:
        """Remove the hooks and give `parameter.grad` back to torch."""
        self.stop_tracking()
        for hook in self._hooks:
            hook.remove()
        for parameter in self._parameters:
            parameter.grad = None

    def _register_direct_hooks(self, graph: AutogradGraph) -> list[Tensor] | None:
        """Register hooks that compute gradients in place; returns the leaves that are left to torch, or None for all.

        If that saves less than the search has cost, later graphs are not searched.
        """
        direct = set()
        if graph.has_known_leaves:
            for index, weight in self._direct_candidates.items():
                # No hook but `_store_gradient` may expect torch's gradient.
                has_no_other_hook = len(accumulation_hooks(weight)) == 1
                if has_no_other_hook and (product := graph.find_product(weight)):
                    node, x = product
                    node.register_prehook(partial(self._compute_directly, index, [x]))
                    direct.add(weight)
        if sum(weight.numel() for weight in direct) < NODE_COST * len(graph):
            self._direct_candidates.clear()
        return [leaf for leaf in graph.leaves if leaf not in direct] if direct else None

    def _compute_directly(self, index: int, inputs: list[Tensor], gradients: tuple[Tensor | None]) -> None:
        """Compute a weight's gradient from that of its layer's output; popping `inputs` frees the layer's input."""
        (dy,) = gradients
        x = inputs.pop()
        view = self._large_views[index]
        if dy is None:
            return
        if index in self._written:
            view.add_(dy.t().mm(x))
        else:
            torch.mm(dy.t(), x, out=view)
            mark_present(view)
            self._written.add(index)

    def _store_gradient(self, index: int, parameter: Tensor) -> None:
        """Store a large parameter's gradient, or add to it: some kinds of checkpointing deliver it in several parts.

        A user's own autograd function may return None, which is no gradient.
        """
        if not self._is_collecting:
            return
        gradient = parameter.grad
        view = self._large_views[index]
        parameter.grad = None
        version = self._hooked_versions.get(index)
        if version is not None and (gradient is None or tensor_version(parameter) != version):
            raise TrainingError(
                f"a post-accumulate hook steps '{self._hooked[index][0]}' or clears its gradient, before the gradient "
                "is averaged: remove the hook, and give its optimizer as optimizer="
            )
        if gradient is None:
            if index not in self._written:
                mark_missing(view)  # at once, since later hooks may send it on
            return
        if index not in self._written and gradient.is_sparse:
            view.zero_()
            self._written.add(index)
        if index in self._written:
            view.add_(as_real(gradient))
        else:
            mark_present(view.copy_(as_real(gradient)))
            self._written.add(index)
