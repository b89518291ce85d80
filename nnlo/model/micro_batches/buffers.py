"""Gives each micro-batch the buffers from before the batch, and the model the mean of their changes."""

from __future__ import annotations

from collections.abc import Iterable

import torch
from torch import nn

from nnlo.torch_compat import non_persistent_buffers, own_buffers

#: A submodule, and the name of a tensor in it.
TensorPlace = tuple[nn.Module, str]


def list_buffers(modules: Iterable[nn.Module]) -> list[TensorPlace]:
    """The buffers in the `state_dict` of these models, which are those that workers average."""
    owners = dict.fromkeys(owner for module in modules for owner in module.modules())
    return [
        (owner, name)
        for owner in owners
        for name, buffer in own_buffers(owner).items()
        if buffer is not None and name not in non_persistent_buffers(owner) and not nn.parameter.is_lazy(buffer)
    ]


class BufferMean:
    """Treats micro-batches as workers that take turns. Whole numbers, such as counters, are those of the last one."""

    def __init__(self, places: Iterable[TensorPlace]) -> None:
        self._places = list(places)
        self._tensors = [getattr(owner, name) for owner, name in self._places]
        self._before = [tensor.detach().clone() for tensor in self._tensors]
        self._after = [tensor.clone() for tensor in self._before]

    def note(self, share: float) -> None:
        """Add a micro-batch's share of what has changed since `restore`."""
        for (owner, name), before, after in zip(self._places, self._before, self._after, strict=True):
            now = getattr(owner, name).detach()
            if before.is_floating_point():
                after.add_(torch.where(now == before, 0, now - before), alpha=share)  # a mask may hold inf
            else:
                after.copy_(now)

    def restore(self) -> None:
        """Go back to the values from before the batch."""
        self._write(self._before)

    def apply(self) -> None:
        """Give the model the mean of what `note` has seen."""
        self._write(self._after)

    def _write(self, values: list[torch.Tensor]) -> None:
        for (owner, name), tensor, value in zip(self._places, self._tensors, values, strict=True):
            if getattr(owner, name) is not tensor:
                setattr(owner, name, tensor)
            tensor.data.copy_(value)  # unseen by autograd, as BatchNorm's own update is
