"""Keeps `requires_grad` on the tensors of a batch, for steps that take derivatives by their inputs.

torch drops that property from whatever is computed under `no_grad`. It also frees the graph behind a tensor in the
first backward pass, whereas micro-batches and closures run several backward passes for one batch.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn

from nnlo.tensors.structure import list_arrays, map_tensors


def clone_batch(batch: Any) -> Any:
    """A batch with copies of the tensors, which keep `requires_grad` also under `no_grad`."""
    with torch.enable_grad():
        return map_tensors(batch, Tensor.clone)


def isolate_batch(batch: Any) -> Any:
    """The batch with `isolate` applied to its tensors; the batch itself if no tensor requires a gradient."""
    if any(isinstance(array, Tensor) and array.requires_grad for array in list_arrays(batch)):
        return map_tensors(batch, isolate)
    return batch


def isolate(tensor: Tensor) -> Tensor:
    """The tensor without the graph that has made it, so that backward passes neither free nor reach the user's data.

    A tensor that depends on parameters keeps its graph, since these may be trained through it.
    """
    if not is_differentiable_input(tensor):
        return tensor
    leaf = tensor.detach().requires_grad_()
    if tensor.is_leaf:
        return leaf
    with torch.enable_grad():
        return leaf.clone()  # a step could not write to a leaf


def clone_retaining_graph(tensor: Tensor) -> Tensor:
    """As `clone`, but a backward pass does not free the graph behind an input, which other micro-batches share."""
    source = tensor
    if tensor.grad_fn is not None and is_differentiable_input(tensor):
        source = tensor.detach().requires_grad_()

        def pass_on(gradient: Tensor) -> None:
            torch.autograd.backward(tensor, gradient, retain_graph=True)

        source.register_hook(pass_on)  # type: ignore[no-untyped-call]
    with torch.enable_grad():
        return source.clone()


def is_differentiable_input(tensor: Tensor) -> bool:
    """Whether a tensor requires a gradient, although it neither is a parameter nor depends on one."""
    if not tensor.requires_grad or isinstance(tensor, nn.Parameter):
        return False
    seen = set()
    nodes = [tensor.grad_fn]
    while nodes:
        node = nodes.pop()
        if node is None or node in seen:
            continue
        if isinstance(getattr(node, "variable", None), nn.Parameter):
            return False
        seen.add(node)
        nodes.extend(earlier for earlier, _ in node.next_functions)
    return True


def select_rows(tensor: Tensor, rows: Tensor) -> Tensor:
    """As `index_select` along axis 0. Like a batch that torch has collated, the result allows many backward passes."""
    if not tensor.requires_grad or tensor.layout is not torch.strided:
        return tensor.index_select(0, rows)
    selected: Tensor = _SelectRows.apply(tensor, rows)  # type: ignore[no-untyped-call]
    return selected


class _SelectRows(torch.autograd.Function):
    """Keeps the rows as an attribute, since a backward pass frees saved tensors."""

    @staticmethod
    def forward(context: Any, tensor: Tensor, rows: Tensor) -> Tensor:
        context.rows = rows
        context.shape = tensor.shape
        return tensor.index_select(0, rows)

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> tuple[Tensor, None]:
        return gradient.new_zeros(context.shape).index_add(0, context.rows, gradient), None
