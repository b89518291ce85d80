"""Fingerprints of datasets and batches, which tell whether data differ between workers or have changed.

A custom loop compares the lengths of the ranks' datasets, and after each epoch a few rows of the lists, arrays and
DataFrames that the dataset holds. No sample is read, since reading might open files or draw random numbers.
"""

from __future__ import annotations

import zlib
from collections.abc import Mapping, Sequence
from typing import Any, TypeAlias

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import ConcatDataset, Dataset
from torch.utils.weak import WeakIdRef

from nnlo.data.datasets.order_digest import fingerprint
from nnlo.model.inspect.saved_tensors import read_version
from nnlo.model.inspect.walker import SCALARS, list_members, list_slots, walk
from nnlo.tensors.named import compute_checksum

#: A fingerprint of each table, by a path such as "dataset.files".
Contents: TypeAlias = dict[str, list[float]]
_COMPARED_ROWS = 16


def describe_contents(dataset: Any) -> Contents:
    """Return an order-sensitive fingerprint of each list, array and DataFrame in the dataset, by attribute path."""
    contents = {}
    for member in walk({"dataset": dataset}, _list_parts):
        if rows := _pick_rows(member.value):
            contents[member.path] = [sum(fingerprint(row)) for row in rows]
    return contents


def _list_parts(path: str, value: Any) -> Mapping[Any, Any]:
    if isinstance(value, ConcatDataset):
        return list_members(value.datasets)
    is_dataset = isinstance(value, Dataset) or (path == "dataset" and not isinstance(value, list))
    return list_members(value) if is_dataset or isinstance(value, tuple) else {}


def _pick_rows(table: Any) -> list[Any]:
    is_array = type(table) is np.ndarray or (type(table) is Tensor and table.layout is torch.strided)
    is_frame = hasattr(type(table), "iloc")
    if not (type(table) in (list, range) or is_frame or (is_array and table.ndim)):
        return []
    step = len(table) // _COMPARED_ROWS + 1
    return list(table.iloc[::step].to_numpy().tolist() if is_frame else table[::step])


def find_differences(first: Mapping[str, Sequence[float]], second: Mapping[str, Sequence[float]]) -> list[str]:
    """Return the keys that both mappings have, and whose numbers differ by more than rounding."""
    return [
        name
        for name, numbers in first.items()
        if name in second and (len(numbers) != len(second[name]) or not np.allclose(numbers, second[name], rtol=1e-4))
    ]


def mark_batch(batch: Any) -> list[Any]:
    """Return a fingerprint that tells whether a script has changed the batch, and does not keep its tensors alive.

    A list and a tuple of the same items have equal fingerprints.
    """
    return [(member.path, _mark(member.value)) for member in walk({"batch": batch}, _list_contents)]


def _list_contents(_: str, part: Any) -> Mapping[Any, Any]:
    if isinstance(part, Mapping):
        return part
    if isinstance(part, list | tuple):
        return {} if _are_scalars(part) else dict(enumerate(part))
    return {} if isinstance(part, Tensor) or callable(part) else getattr(part, "__dict__", {}) | list_slots(part)


def _mark(part: Any) -> Any:
    if isinstance(part, Tensor):  # the checksum sees writes through `.data` and NumPy, but would wait for a GPU
        checksum = compute_checksum(part) if part.is_cpu and not part.is_nested else None
        return WeakIdRef(part), read_version(part), part.requires_grad, checksum
    if isinstance(part, np.ndarray | np.generic):
        return part.dtype, part.shape, zlib.crc32(part.tobytes())
    if isinstance(part, list | tuple):
        return list if type(part) is tuple else type(part), list(part) if _are_scalars(part) else len(part)
    return type(part), part if type(part) in SCALARS else None


def _are_scalars(items: Any) -> bool:
    return set(map(type, items)).issubset(SCALARS)
