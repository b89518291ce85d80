"""The weights that are validated."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace

import torch
from torch import Tensor, nn

from nnlo.adapter import adapter_of
from nnlo.tensors.flat import Arena, FlatModel, Layout
from nnlo.tensors.module_state import keep_state
from nnlo.tensors.named import as_real, find_parameter
from nnlo.tensors.ownership import ModelTurn
from nnlo.tensors.placement import device_of


class ValidationModel:
    """The model that is validated. Its weights and buffers lie in memory that no transport touches meanwhile.

    Args:
        vector: The memory for the weights, shape (n,); None for memory of its own.
        adopts: Whether the model takes over the values in `vector`, which otherwise gets the model's.
    """

    #: The moving average of the weights, shape (n,), which stands in for them; None if none is kept.
    average: Tensor | None = None

    def __init__(self, module: nn.Module, layout: Layout, vector: Tensor | None = None, adopts: bool = False) -> None:
        device = device_of(module)
        if vector is None:
            vector = torch.empty(layout.numel, dtype=layout.dtype, device=device)
        buffers = torch.zeros(sum(slot.size for slot in layout.buffers), dtype=layout.dtype, device=device)
        self.module = module
        self._num_counters = sum(slot.size for slot in layout.counters)
        self._flat = FlatModel(module, layout, vector, buffers, adopts)
        self._flat.separate_storages()
        self._flat.unshare()
        self._flat.allow_resizing(lends=True)

    def copy_to(self, arena: Arena) -> None:
        """Copy the module's weights and buffers into an arena."""
        arena.vector.copy_(self._flat.vector)
        self._flat.gather(arena.counters)
        arena.buffers.copy_(self._flat.buffers)

    def update_average(self, weights: Tensor, decay: float) -> None:
        """Add the weights after a step to their exponential moving average, which starts with the first of them."""
        if self.average is None:
            self.average = weights.clone()
        else:
            self.average = self.average.to(weights.device).lerp_(weights, 1 - decay)

    def copy_from(self, arena: Arena) -> None:
        """Copy weights and buffers from an arena into the module."""
        weights = arena.vector if self.average is None else self.average
        self._flat.load(weights, arena.buffers, arena.counters)
        adapter_of(self.module).enforce_constraints()

    def state_dict(self) -> dict[str, Tensor]:
        return {"vector": self._flat.vector.cpu(), **self.read_buffers()}

    def read_buffers(self) -> dict[str, Tensor]:
        """The float buffers and the integer buffers, on the host."""
        counters = torch.zeros(self._num_counters, dtype=torch.int64, device="cpu")
        self._flat.gather(counters)
        return {"buffers": self._flat.buffers.cpu(), "counters": counters}

    def load_state_dict(self, state: dict[str, Tensor]) -> None:
        self._flat.load(**state)

    @contextmanager
    def keep_weights(self) -> Iterator[None]:
        """A context after which the module has the tensors of its layout and its extra state back."""
        weights = {name: tensor.clone() for name, tensor in self.state_dict().items()}
        with keep_state(self.module, ()):
            try:
                yield
            finally:
                self.load_state_dict(weights)


def write_weights(module: nn.Module, layout: Layout, weights: Mapping[str, Tensor]) -> None:
    """Copy a result of `ValidationModel.state_dict` into a module, whose parameters keep their memory."""
    for slot in layout.parameters:
        as_real(find_parameter(module, slot.name).data).copy_(slot.view(weights["vector"]))
    ValidationModel(module, replace(layout, parameters=(), mutated=())).load_state_dict(
        {**weights, "vector": weights["vector"][:0]}
    )


class SecondValidationModel(ValidationModel):
    """A `ValidationModel` whose module another role uses too, with other weights. Use it within `turn.take()`."""

    def __init__(self, module: nn.Module, layout: Layout, weights: Tensor | None = None) -> None:
        self.turn = ModelTurn(module, layout)
        with self.turn.take():
            super().__init__(module, layout, weights, adopts=weights is not None)
