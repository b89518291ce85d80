"""Finds the weights whose gradient is a single matrix product, which can be computed right where it is needed.

A linear layer y = x W^T + b gives W the gradient (dL/dy)^T x. Torch computes that into new memory. If the graph of a
loss shows that W takes part in nothing else, the backward pass can leave W out, and a hook can make the same call with
an `out`. The model and its forward pass stay as they are. Wherever a hook could tell the difference, W is left to
torch. So it is if this version of torch lacks one of the private attributes that show the graph's tensors and hooks.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor
from torch.autograd.function import BackwardCFunction
from torch.utils.hooks import RemovableHandle

#: The nodes of x W^T with and without a bias, and their names for x. W^T is `mat2`, at the last of their edges.
FIRST_FACTOR = {"AddmmBackward0": "mat1", "MmBackward0": "self"}
ACCUMULATES = "torch::autograd::AccumulateGrad"


class AutogradGraph:
    """The graph of a loss. `leaves`: the tensors that get a gradient, each with the node that accumulates it."""

    def __init__(self, loss: Tensor) -> None:
        self._users: dict[Any, list[Any]] = {loss.grad_fn: []} if loss.grad_fn else {}
        unseen = list(self._users)
        while unseen:
            node = unseen.pop()
            for used in operands(node):
                if used not in self._users:
                    unseen.append(used)
                self._users.setdefault(used, []).append(node)
        self.leaves: dict[Tensor, Any] = {node.variable: node for node in self._users if node.name() == ACCUMULATES}

    def __len__(self) -> int:
        return len(self._users)

    @property
    def plain(self) -> bool:
        """Whether a backward pass can be told its leaves: a function in Python, like a checkpoint, may hide more."""
        hides = any(isinstance(node, BackwardCFunction) for node in self._users)
        return not hides and all(leaf.requires_grad for leaf in self.leaves)

    def product(self, weight: Tensor) -> tuple[Any, Tensor] | None:
        """The node of x W^T and its x, shape (N, inputs), if that is the only use of `weight`, and nothing watches it.

        None too if x needs no gradient: torch does not keep W^T then, so its hooks cannot be seen.
        """
        leaf: Any = self.leaves.get(weight)
        transposed = self._only_user(leaf)
        node = self._only_user(transposed)
        if node is None or transposed.name() != "TBackward0" or node.name() not in FIRST_FACTOR:
            return None
        alpha = getattr(node, "_saved_alpha", None) if node.name() == "AddmmBackward0" else 1
        if node.next_functions[-1][0] is not transposed or alpha != 1:
            return None
        x, factor = saved(node, FIRST_FACTOR[node.name()]), saved(node, "mat2")
        if x is None or factor is None or watched(factor) or watched(weight):
            return None
        skipped = (register for one in (transposed, leaf) for register in (one.register_prehook, one.register_hook))
        return None if any(map(has_hooks, (node.register_hook, *skipped))) else (node, x.detach())

    def _only_user(self, node: Any) -> Any:
        users = self._users.get(node, [])
        return users[0] if len(users) == 1 else None


def operands(node: Any) -> Iterator[Any]:
    return (used for used, _ in node.next_functions if used is not None)


def saved(node: Any, name: str) -> Tensor | None:
    """A tensor that a node has kept, unless it is no ordinary one, or has to be restored first, as by a checkpoint."""
    if getattr(getattr(node, f"_raw_saved_{name}", None), "unpack_hook", True):
        return None
    tensor = getattr(node, f"_saved_{name}", None)
    return tensor if type(tensor) is Tensor and tensor.layout is torch.strided else None


def watched(tensor: Tensor) -> bool:
    return bool(getattr(tensor, "_backward_hooks", True)) or tensor.retains_grad


def has_hooks(register: Callable[[Callable[..., None]], RemovableHandle]) -> bool:
    """Whether a node has hooks of the kind that `register` adds: only the handle of another one shows them."""
    with register(lambda *_: None) as handle:
        return not hasattr(handle, "hooks_dict_ref") or len(handle.hooks_dict_ref() or ()) != 1
