"""The buffers and frozen parameters that no message carries, and what becomes of them if they change after all."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor, nn

from nnlo.logs import LOG
from nnlo.model.inspect.state import DECLARATION
from nnlo.tensors.flat import Layout
from nnlo.tensors.named import as_bytes, compute_checksum, find_owner, named_tensors
from nnlo.torch_compat import non_persistent_buffers, own_buffers


class LocalState:
    """Watches the tensors that are taken for constant, and those that may outgrow their place in a message.

    A worker keeps its own copy of one that changes. It is part of the worker's checkpoint, and rank 0 gets it when
    training ends.

    Args:
        module: the model, before training.
        layout: its layout.
        warns: whether this rank warns of changes.
        watches: whether it trains, and so has to look for them.

    Attributes:
        may_change: whether the model has any buffer or frozen parameter.
    """

    def __init__(self, module: nn.Module, layout: Layout, warns: bool = False, watches: bool = True) -> None:
        tensors = named_tensors(module)
        sent = {slot.name for slot in (*layout.parameters, *layout.buffers, *layout.counters)}
        self._module = module
        self.warns = warns
        self._shapes = {name: tensor.shape for name, tensor in tensors.items()}
        unsent = [name for name in tensors if name not in sent]
        self._checksums = {name: compute_checksum(tensors[name]) for name in unsent if watches}
        self._reported: set[str] = set()
        self.may_change = bool(unsent) or any(own_buffers(owner) for owner in module.modules())

    def find_changes(self) -> dict[str, Tensor]:
        """The tensors that have changed without being sent; warns once of each, unless it is a cache."""
        changed = {name: tensor for name, tensor in named_tensors(self._module).items() if self._is_new(name, tensor)}
        if self.warns:
            for name in changed.keys() - self._reported:
                self._reported.add(name)
                self._warn(name, changed[name])
        return changed

    def _is_new(self, name: str, tensor: Tensor) -> bool:
        if tensor.shape != self._shapes.get(name):
            return True
        return name in self._checksums and compute_checksum(tensor) != self._checksums[name]

    def _warn(self, name: str, tensor: Tensor) -> None:
        fits = tensor.shape == self._shapes.get(name) and tensor.layout is torch.strided
        if fits or self._is_persistent(name):
            LOG.warning(
                "'%s' of the model has changed, and is not exchanged: each worker keeps its own, which the final"
                " weights have, but validation and --save-best do not: %s",
                name,
                f"list it in the model's attribute {DECLARATION}" if fits else "make it dense and of a fixed shape",
            )

    def _is_persistent(self, name: str) -> bool:
        owner, leaf = find_owner(self._module, name)
        return leaf not in non_persistent_buffers(owner)

    def state_dict(self, persistent_only: bool = False) -> dict[str, Any]:
        """The changed tensors, each as its type, its shape and its bytes."""
        return {
            name: [str(tensor.dtype).removeprefix("torch."), list(tensor.shape), as_bytes(tensor.to_dense())]
            for name, tensor in self.find_changes().items()
            if not persistent_only or self._is_persistent(name)
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Give the module the tensors of a `state_dict`."""
        device = next(self._module.parameters()).device
        for name, (dtype, shape, data) in state.items():
            value = torch.empty(shape, dtype=getattr(torch, dtype), device="cpu")
            as_bytes(value).copy_(data)
            owner, leaf = find_owner(self._module, name)
            current = getattr(owner, leaf, None)
            if current is not None and current.layout is torch.strided:
                current.data = value.to(device)
            else:
                value = value if current is None else value.to_sparse(layout=current.layout)
                owner.register_buffer(leaf, value.to(device), persistent=self._is_persistent(name))
