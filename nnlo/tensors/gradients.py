"""Copies the gradients that torch has left in `.grad` to a flat vector, and back."""

from __future__ import annotations

from collections.abc import Collection, Sequence

import torch
from torch import Tensor, nn

from nnlo.tensors.flat import Layout
from nnlo.tensors.missing import find_missing, mark_missing
from nnlo.tensors.named import as_real
from nnlo.torch_compat import copy_all


class GradientVector:
    """The `.grad` of a module's trainable parameters and `vector`, shape (n,), which share no memory.

    Attributes:
        parameters: Those that have elements, in the order of the layout.
    """

    def __init__(self, module: nn.Module, layout: Layout, vector: Tensor) -> None:
        slots = [slot for slot in layout.parameters if slot.size]
        self.vector = vector
        self.parameters = [module.get_parameter(slot.name) for slot in slots]
        self._views = [slot.view(vector) for slot in slots]
        self._firsts = torch.tensor([slot.offset for slot in slots], device=vector.device)
        self._zeros = vector.new_zeros(len(slots))
        self._has_complex = any(parameter.is_complex() for parameter in self.parameters)
        self._sparse: dict[int, int] = {}  # the sparse dimensions of gradients that have had any

    @torch.no_grad()
    def pack(self) -> list[int]:
        """Fill the vector; returns the numbers of the parameters without a gradient, which are marked as missing."""
        missing = []
        views = []
        gradients = []
        for index, parameter in enumerate(self.parameters):
            gradient = parameter.grad
            if gradient is None:
                missing.append(index)
                continue
            if gradient.is_sparse:
                self._sparse[index] = gradient.sparse_dim()
                gradient = gradient.to_dense()
            views.append(self._views[index])
            gradients.append(as_real(gradient) if self._has_complex else gradient)
        _copy_all(views, gradients)
        self.vector.index_add_(0, self._firsts, self._zeros)  # a gradient of -0.0 is not a missing one
        for index in missing:
            mark_missing(self._views[index])
        return missing

    def find_marked(self, candidates: Sequence[int]) -> set[int]:
        """Those of these parameters that the vector marks as missing."""
        marks = find_missing([self._views[index] for index in candidates])
        return {index for index, is_marked in zip(candidates, marks, strict=True) if is_marked}

    @torch.no_grad()
    def unpack(self, missing: Collection[int] = ()) -> None:
        """Give each parameter its part of the vector as `.grad`, and None to those with the numbers `missing`."""
        views = []
        gradients = []
        for index, parameter in enumerate(self.parameters):
            if index in missing:
                parameter.grad = None
            elif index in self._sparse:
                parameter.grad = self._views[index].to(parameter.dtype).to_sparse(self._sparse[index])
            else:
                gradient = parameter.grad
                if gradient is None:
                    gradient = parameter.grad = torch.empty_like(parameter)
                views.append(self._views[index])
                gradients.append(as_real(gradient) if self._has_complex else gradient)
        _copy_all(gradients, views)


def _copy_all(targets: list[Tensor], sources: list[Tensor]) -> None:
    if targets:
        copy_all(targets, sources)
