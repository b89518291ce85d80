"""Notices if a batch has been cut along its time axis.

The shape of a ready batch cannot show which of its axes is time. But torch's recurrent and attention layers state it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

from nnlo.tensors.structure import list_arrays


@contextmanager
def watch_time_axis(models: Iterable[nn.Module], part: Any, rows: int, report: Callable[[str], None]) -> Iterator[None]:
    """Within this context, `report` gets a text if a layer takes the rows of a batch for the steps of sequences.

    `part` is a worker's part of a batch, which was cut along the first axis, and has so many `rows`.
    """
    arrays = [array for array in list_arrays(part) if not (isinstance(array, Tensor) and array.is_nested)]
    shapes = {tuple(array.shape[:2]) for array in arrays if array.ndim > 1}
    # With one row, or as many as the next axis has, a layer's input looks the same if the model has transposed it.
    shapes = {shape for shape in shapes if 1 < shape[0] == rows != shape[1]}

    def watch_first_call(layer: nn.Module) -> RemovableHandle:
        def check(_: nn.Module, inputs: tuple[Any, ...]) -> None:
            if torch.compiler.is_compiling():
                return
            handle.remove()
            x = inputs[0] if inputs else None
            if isinstance(x, Tensor) and x.ndim == 3 and not x.is_nested and tuple(x.shape[:2]) in shapes:
                report(f"a {type(layer).__name__} takes the first axis of a batch for time, and nnlo cuts that axis")

        handle = layer.register_forward_pre_hook(check)
        return handle

    with ExitStack() as hooks:
        for layer in (layer for model in models for layer in model.modules()):
            if shapes and isinstance(layer, nn.RNNBase | nn.MultiheadAttention) and not layer.batch_first:
                hooks.enter_context(watch_first_call(layer))
        yield
