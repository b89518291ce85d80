"""Finds the weights whose gradient is a single matrix product, which can be computed right where it is needed.

A linear layer y = x W^T + b gives W the gradient (dL/dy)^T x. Torch computes that into new memory. If the graph of a
loss shows that W takes part in nothing else, the backward pass can leave W out, and a hook can make the same call with
an `out`. The model and its forward pass stay as they are. W is left to torch wherever a user's hook could see the
difference, and if this version of torch lacks one of the private attributes that show the graph's tensors.
NNLO_DIRECT_LINEAR_GRAD=0 switches all this off.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.autograd.function import BackwardCFunction
from torch.utils.hooks import RemovableHandle

from nnlo.torch_compat import backward_hooks, is_packed, saved_argument

#: The nodes of x W^T with and without a bias, and their names for x. W^T is `mat2`, at the last of their edges.
_INPUT_NAMES = {"AddmmBackward0": "mat1", "MmBackward0": "self"}
_ACCUMULATE_GRAD = "torch::autograd::AccumulateGrad"


class AutogradGraph:
    """The graph of a loss. `leaves`: the tensors that get a gradient, each with the node that accumulates it."""

    def __init__(self, loss: Tensor) -> None:
        self._consumers: dict[Any, list[Any]] = {loss.grad_fn: []} if loss.grad_fn else {}
        pending = list(self._consumers)
        while pending:
            node = pending.pop()
            for operand in (operand for operand, _ in node.next_functions if operand is not None):
                if operand not in self._consumers:
                    pending.append(operand)
                self._consumers.setdefault(operand, []).append(node)
        self.leaves: dict[Tensor, Any] = {
            node.variable: node for node in self._consumers if node.name() == _ACCUMULATE_GRAD
        }

    def __len__(self) -> int:
        return len(self._consumers)

    @property
    def has_known_leaves(self) -> bool:
        """Whether `leaves` is complete: an autograd function in Python, such as a checkpoint, may hide more."""
        may_hide_leaves = any(isinstance(node, BackwardCFunction) for node in self._consumers)
        return not may_hide_leaves and all(leaf.requires_grad for leaf in self.leaves)

    def find_product(self, weight: Tensor) -> tuple[Any, Tensor] | None:
        """The node of x W^T and its x, shape (N, inputs), if that is the only use of `weight`, and it has no hooks.

        None too if x needs no gradient: torch does not keep W^T then, so its hooks cannot be seen.
        """
        leaf: Any = self.leaves.get(weight)
        transposed = self._only_consumer(leaf)
        node = self._only_consumer(transposed)
        if node is None or transposed.name() != "TBackward0" or node.name() not in _INPUT_NAMES:
            return None
        alpha = saved_argument(node, "alpha") if node.name() == "AddmmBackward0" else 1
        if node.next_functions[-1][0] is not transposed or alpha != 1:
            return None
        x = _saved_tensor(node, _INPUT_NAMES[node.name()])
        factor = _saved_tensor(node, "mat2")
        if x is None or factor is None or any(backward_hooks(one) or one.retains_grad for one in (factor, weight)):
            return None
        skipped = (transposed.register_prehook, transposed.register_hook, leaf.register_prehook, leaf.register_hook)
        return None if any(map(_has_node_hooks, (node.register_hook, *skipped))) else (node, x.detach())

    def _only_consumer(self, node: Any) -> Any:
        consumers = self._consumers.get(node, [])
        return consumers[0] if len(consumers) == 1 else None


def _saved_tensor(node: Any, name: str) -> Tensor | None:
    """A tensor that a node has kept, unless it is no ordinary one, or has to be restored first, as by a checkpoint."""
    tensor = None if is_packed(node, name) else saved_argument(node, name)
    return tensor if type(tensor) is Tensor and tensor.layout is torch.strided else None


def _has_node_hooks(register: Callable[[Callable[..., None]], RemovableHandle]) -> bool:
    """Whether a node has hooks of the kind that `register` adds: only the handle of another one shows them."""
    with register(lambda *_: None) as handle:
        return not hasattr(handle, "hooks_dict_ref") or len(handle.hooks_dict_ref() or ()) != 1
