"""Collects the gradients of a backward pass in one flat vector.

Torch adds to `parameter.grad` if there is one, and otherwise assigns a new tensor. For a small parameter, `grad` is a
view of the vector, zeroed before each pass. For a large one it is None, and a hook copies the new tensor into the
vector. That takes one pass over the memory instead of two, since nothing is zeroed first and read back. The gradient of
a huge linear layer is not even copied, where it can be computed in the vector (products.py).
"""

from __future__ import annotations

from functools import partial

import torch
from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

from nnlo.model.linear_grad import AutogradGraph
from nnlo.tensors.flat import Layout

#: From this number of elements on, the pass over memory that is saved costs more than calling a Python hook.
LARGE = 1 << 16
#: From this number on, the graph is searched for a linear layer's weight.
HUGE = 1 << 20
#: Searching one node of a graph takes about as long as copying this many elements.
NODE = 1 << 12


class FlatGradients:
    """The gradients of the parameters of `layout` in `vector`, shape (layout.numel,); 0 where a pass gives none."""

    def __init__(self, module: nn.Module, layout: Layout, vector: Tensor) -> None:
        self.vector = vector
        self._cleared: list[Tensor] = []
        self._copied: list[Tensor] = []
        self._arrived: set[int] = set()
        self._hooks: list[RemovableHandle] = []
        self._parameters = [parameter for parameter in module.parameters() if parameter.requires_grad]
        self._linear: dict[int, Tensor] = {}
        for parameter, slot in zip(self._parameters, layout.parameters, strict=True):
            place = slot.view(vector)
            if slot.size < LARGE:
                parameter.grad = place
                self._cleared.append(place)
            else:
                parameter.grad = None
                arrived = partial(self._take, len(self._copied))
                self._hooks.append(parameter.register_post_accumulate_grad_hook(arrived))  # type: ignore[no-untyped-call]
                if slot.size >= HUGE and parameter.dim() == 2 and vector.is_cpu:
                    self._linear[len(self._copied)] = parameter
                self._copied.append(place)

    def begin(self) -> None:
        """Prepare for a backward pass."""
        if self._cleared and hasattr(torch, "_foreach_zero_"):  # private, but one call for all of them
            torch._foreach_zero_(self._cleared)
        else:
            for place in self._cleared:
                place.zero_()
        self._arrived.clear()

    def backward(self, loss: Tensor) -> None:
        """As `loss.backward()`, but huge linear layers write their gradients straight into the vector."""
        torch.autograd.backward(loss, inputs=self._divert(AutogradGraph(loss)) if self._linear else None)

    def end(self) -> None:
        """Finish a backward pass: zero the gradients of large parameters that got none."""
        for k, place in enumerate(self._copied):
            if k not in self._arrived:
                place.zero_()

    def close(self) -> None:
        """Remove the hooks and give `parameter.grad` back to torch."""
        for hook in self._hooks:
            hook.remove()
        for parameter in self._parameters:
            parameter.grad = None

    def _divert(self, graph: AutogradGraph) -> list[Tensor] | None:
        """Have hooks compute what they can; returns the leaves that are left to torch, or None for all.

        If that saves less than the search has cost, later graphs are not searched.
        """
        diverted = set()
        for k, weight in self._linear.items() if graph.plain else ():
            # No hook but `_take` may expect torch's gradient.
            alone = len(getattr(weight, "_post_accumulate_grad_hooks", ())) == 1
            if alone and (found := graph.product(weight)):
                node, x = found
                node.register_prehook(partial(self._multiply, k, [x]))
                diverted.add(weight)
        if sum(weight.numel() for weight in diverted) < NODE * len(graph):
            self._linear.clear()
        return [leaf for leaf in graph.leaves if leaf not in diverted] if diverted else None

    def _multiply(self, k: int, held: list[Tensor], gradients: tuple[Tensor | None]) -> None:
        """Compute a weight's gradient from that of its layer's output; `held` gives up the input, which frees it."""
        (dy,), x, place = gradients, held.pop(), self._copied[k]
        if dy is not None:
            place.add_(dy.t().mm(x)) if k in self._arrived else torch.mm(dy.t(), x, out=place)
            self._arrived.add(k)

    def _take(self, k: int, parameter: Tensor) -> None:
        """Store a large parameter's gradient, or add to it: some kinds of checkpointing deliver it in several parts.

        A user's own autograd function may return None, which counts as zeros.
        """
        given, place = parameter.grad, self._copied[k]
        parameter.grad = None
        if k not in self._arrived and (given is None or given.is_sparse):
            place.zero_()
            self._arrived.add(k)
        if given is not None:
            place.add_(given) if k in self._arrived else place.copy_(given)
            self._arrived.add(k)
