"""Keeps an inf or a NaN in the first samples from deciding what the probes find.

Training skips a batch whose loss is not finite, so such a batch says nothing about the model. The probes then get
ones in place of these values, since 1 is a valid input of a logarithm, a divisor, a probability and a class.
A model may also expect such values, as missing features or labels, or in a mask. If its loss is finite, they stay.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from nnlo.data.loader import Batch
from nnlo.tensors.flat import is_all_finite
from nnlo.tensors.structure import list_arrays, map_tensors


def replace_spoiling_values(batches: Sequence[Batch], compute_loss: Callable[[Batch], float]) -> list[Batch]:
    """Return the batches without the inf and NaN that spoil the loss: those of the inputs, and if need be the labels.

    Args:
        batches: A batch, and any copies or slices of it. They are returned as they are if nothing spoils the loss.
        compute_loss: Runs the step without a trace. It is called once or twice, and only if the first batch has an
            inf or a NaN.
    """

    def has_finite_loss(batch: Batch) -> bool:
        with suppress(Exception):  # some losses refuse a NaN; the probe reports any other error
            return math.isfinite(compute_loss(batch))
        return False

    first = batches[0]
    if not _has_non_finite([first.x, first.y]) or has_finite_loss(first):
        return list(batches)
    filled = [replace(batch, x=map_tensors(batch.x, _fill)) for batch in batches]
    if _has_non_finite(first.x) and _has_non_finite(first.y) and has_finite_loss(filled[0]):
        return filled
    return [replace(batch, y=map_tensors(batch.y, _fill)) for batch in filled]


def _has_non_finite(values: Any) -> bool:
    dense = [array for array in list_arrays(values) if isinstance(array, Tensor) and array.layout is torch.strided]
    return not all(tensor.is_nested or is_all_finite(tensor.detach()) for tensor in dense)


def _fill(tensor: Tensor) -> Tensor:
    if not _has_non_finite(tensor):
        return tensor
    return tensor.detach().nan_to_num(nan=1.0, posinf=1.0, neginf=1.0).requires_grad_(tensor.requires_grad)
