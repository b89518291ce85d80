"""torch's default ways to make a batch, except that floats of numpy are marked, to get the model's type later."""

from __future__ import annotations

import copy
from abc import ABC
from collections.abc import Callable, Mapping
from typing import Any

import numpy as np
from torch import Tensor
from torch.utils.data import default_collate, default_convert

from nnlo.data.arrays.masks import fill_masked
from nnlo.data.loader import NumpyFloats
from nnlo.tensors.structure import is_array, is_tensordict, list_children, map_leaves
from nnlo.torch_compat import collate

Collate = Callable[[Any], Any]


class _LabelledArray(ABC):  # noqa: B024
    """An array of pandas or xarray."""

    @classmethod
    def __subclasshook__(cls, other: type) -> bool:
        return hasattr(other, "to_numpy") and hasattr(other, "__array__")


def choose_collate(collate_fn: Collate) -> Collate:
    """What to use for a DataLoader's `collate_fn`: a function of the user's as it is."""
    if collate_fn is default_collate:
        return _collate
    return _convert if collate_fn is default_convert else collate_fn


def is_marking(collate_fn: Collate) -> bool:
    """Whether the batches of what `choose_collate` has returned may hold `NumpyFloats`."""
    return collate_fn in (_collate, _convert)


def copy_batch(batch: Any) -> Any:
    """The batch in memory of its own, since the user's code may write its next batch into the same buffer.

    That is right in a plain loop, but here a batch may wait while others are read: the next, or those of a validation.
    """
    return map_leaves(batch, is_array, _copy_array)


def _copy_array(array: Any) -> Any:
    if not isinstance(array, Tensor):
        return copy.copy(array)
    if array.requires_grad:  # a learnt input, to which the gradient has to go
        return array
    clone = array.clone()
    vars(clone).update(vars(array))
    return clone


def _collate(samples: list[Any]) -> Any:
    of_numpy: dict[Any, Any] = dict.fromkeys((np.ndarray, np.float16, np.float32, np.float64), _stack)
    return collate(samples, {**of_numpy, _LabelledArray: _stack_values})


def _stack_values(parts: list[Any], **_: Any) -> Any:
    return _stack([part.to_numpy() for part in parts])


def _stack(parts: list[Any], **_: Any) -> Any:
    if any(map(np.ma.isMaskedArray, parts)):
        parts = list(fill_masked(np.ma.stack(parts)))
    if _is_numpy_float(np.asarray(parts[0])):
        return np.stack(parts).view(NumpyFloats)
    return default_collate(parts)


def _convert(batch: Any) -> Any:
    marked = map_leaves(fill_masked(batch), _is_numpy_float, lambda array: array.view(NumpyFloats))
    if _holds_tensordict(marked):  # on which `default_convert` fails
        return map_leaves(marked, is_array, default_convert)
    return default_convert(marked)  # type: ignore[no-untyped-call]


def _holds_tensordict(part: Any) -> bool:
    if is_tensordict(part):
        return True
    return isinstance(part, tuple | list | Mapping) and any(map(_holds_tensordict, list_children(part) or ()))


def _is_numpy_float(part: Any) -> bool:
    return isinstance(part, np.ndarray) and part.dtype.kind == "f"
