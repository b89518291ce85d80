"""Copies the gradients that torch has left in `.grad` to a flat vector, and back."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

import torch
from torch import Tensor, nn

from nnlo.tensors.flat import TensorSlot, count_elements, make_slots
from nnlo.tensors.missing import find_missing, mark_missing
from nnlo.tensors.named import as_real
from nnlo.torch_compat import copy_all


class GradientVector:
    """The `.grad` of some parameters, and a flat vector that shares no memory with them.

    SparseAdam moves only the rows that a sparse gradient has. With `marks_rows`, the vector marks the other rows as
    missing, so that a row of zeros stays in the gradient. Without it, the gradient gets the rows that are not 0.

    Attributes:
        parameters: The given parameters that have elements.
        vector: As much of the start of `memory` as the gradients take, one after another.
    """

    def __init__(self, slots: Mapping[nn.Parameter, TensorSlot], memory: Tensor, marks_rows: bool = False) -> None:
        self._marks_rows = marks_rows
        self.parameters = [parameter for parameter, slot in slots.items() if slot.size]
        packed = make_slots((slot.name, slot.shape) for slot in slots.values() if slot.size)
        self.vector = memory[: count_elements(packed)]
        self._views = [slot.view(memory) for slot in packed]
        self._firsts = torch.tensor([slot.offset for slot in packed], dtype=torch.int64, device=memory.device)
        self._zeros = memory.new_zeros(len(packed))
        self._has_complex = any(parameter.is_complex() for parameter in self.parameters)
        self._sparse: dict[int, int] = {}  # the sparse dimensions of gradients that have had any

    @torch.no_grad()
    def pack(self) -> list[int]:
        """Fill the vector; returns the numbers of the parameters without a gradient, which are marked as missing."""
        missing = []
        marked = {}
        views = []
        gradients = []
        for index, parameter in enumerate(self.parameters):
            gradient = parameter.grad
            if gradient is None:
                missing.append(index)
                continue
            if gradient.is_sparse:
                self._sparse[index] = gradient.sparse_dim()
                if self._marks_rows and not gradient.is_complex():
                    marked[index] = gradient.coalesce()
                    continue
                gradient = gradient.to_dense()
            views.append(self._views[index])
            gradients.append(as_real(gradient) if self._has_complex else gradient)
        copy_all(views, gradients)
        self.vector.index_add_(0, self._firsts, self._zeros)  # a gradient of -0.0 is not a missing one
        for index in missing:
            mark_missing(self._views[index])
        for index, gradient in marked.items():
            view = mark_missing(self._views[index])
            view[tuple(gradient.indices())] = gradient.values().to(view.dtype) + 0.0
        return missing

    def clear(self) -> None:
        """Drop the gradients, so that `unpack` creates new, dense tensors."""
        self._sparse.clear()
        for parameter in self.parameters:
            parameter.grad = None

    def find_marked(self, candidates: Sequence[int]) -> set[int]:
        """Return the numbers among `candidates` whose parameters the vector marks as having no gradient."""
        marks = find_missing([self._views[index] for index in candidates])
        return {index for index, is_marked in zip(candidates, marks, strict=True) if is_marked}

    @torch.no_grad()
    def unpack(self, missing: Collection[int] = ()) -> None:
        """Give each parameter its part of the vector as `.grad`; None if the parameter's number is in `missing`."""
        views = []
        gradients = []
        for index, parameter in enumerate(self.parameters):
            if index in missing:
                parameter.grad = None
            elif index in self._sparse:
                # `Tensor.to_sparse` takes far longer, since it sorts an index for each element and not for each row.
                dense = self._views[index].to(parameter.dtype)
                rows = dense.reshape(*dense.shape[: self._sparse[index]], -1)
                is_present = rows.any(-1)
                if self._marks_rows and not dense.is_complex():
                    is_present |= ~rows[..., 0].signbit()
                parts = (is_present.nonzero().T.contiguous(), dense[is_present])
                parameter.grad = torch.sparse_coo_tensor(
                    *parts, dense.shape, device=dense.device, is_coalesced=True, check_invariants=False
                )
            else:
                gradient = parameter.grad
                if gradient is None:
                    gradient = parameter.grad = torch.empty_like(parameter)
                views.append(self._views[index])
                gradients.append(as_real(gradient) if self._has_complex else gradient)
        copy_all(gradients, views)
