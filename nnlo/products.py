"""Finds the weights whose gradient is a single matrix product, which can be computed right where it is needed.

A linear layer y = x W^T + b gives W the gradient (dL/dy)^T x. Torch computes that into new memory. If the graph of a
loss shows that W takes part in nothing else, the backward pass can leave W out, and a hook can make the same call with
an `out`. The model and its forward pass stay as they are.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor
from torch.autograd.function import BackwardCFunction

#: The nodes of x W^T with and without a bias, and their names for x. The last of their edges leads to W^T.
FIRST_FACTOR = {"AddmmBackward0": "mat1", "MmBackward0": "self"}


class Graph:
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
        self.leaves: dict[Tensor, Any] = {node.variable: node for node in self._users if hasattr(node, "variable")}

    def __len__(self) -> int:
        return len(self._users)

    @property
    def plain(self) -> bool:
        """Whether a backward pass can be told its leaves: a function in Python, like a checkpoint, may hide more."""
        hides = any(isinstance(node, BackwardCFunction) for node in self._users)
        return not hides and all(leaf.requires_grad for leaf in self.leaves)

    def product(self, weight: Tensor) -> tuple[Any, Tensor] | None:
        """The node of x W^T and its x, shape (N, inputs), if that is the only use of `weight`.

        None too if the node has no other gradient to compute: without `weight`, the backward pass would not reach it.
        """
        transposed = self._only_user(self.leaves.get(weight))
        node = self._only_user(transposed)
        if node is None or transposed.name() != "TBackward0" or node.name() not in FIRST_FACTOR:
            return None
        if node.next_functions[-1][0] is not transposed or len(list(operands(node))) == 1:
            return None
        x = first_factor(node)
        return None if x is None else (node, x)

    def _only_user(self, node: Any) -> Any:
        users = self._users.get(node, [])
        return users[0] if len(users) == 1 else None


def operands(node: Any) -> Iterator[Any]:
    return (used for used, _ in node.next_functions if used is not None)


def first_factor(node: Any) -> Tensor | None:
    """The x of a node, unless it is scaled, no ordinary tensor, or has to be restored first, as by a checkpoint."""
    name = FIRST_FACTOR[node.name()]
    packed = getattr(getattr(node, f"_raw_saved_{name}"), "unpack_hook", True)  # older versions of torch do not tell
    if packed or getattr(node, "_saved_alpha", 1) != 1:
        return None
    x = getattr(node, f"_saved_{name}")
    return x.detach() if type(x) is Tensor and x.layout is torch.strided else None
