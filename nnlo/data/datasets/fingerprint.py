"""A few numbers that stand for a sample, by which ranks find out whether they have the same dataset."""

from __future__ import annotations

import os
import zlib
from numbers import Number
from typing import Any

import numpy as np

from nnlo.data.datasets.order_digest import to_numpy
from nnlo.tensors.structure import is_array, map_leaves

#: The numbers of a fingerprint. Each part of a sample adds to one of them, in turn.
_LENGTH = 8
#: The elements of an array that are looked at, about.
_ELEMENTS = 4096


def fingerprint(sample: Any) -> list[float]:
    """A number for each array, image, number and text in a sample of any structure, which rounding changes little."""
    numbers: list[float] = []
    map_leaves(sample, _is_part, lambda part: numbers.append(_summarize(part)))
    return [sum(numbers[place::_LENGTH]) for place in range(_LENGTH)]


def _is_part(part: Any) -> bool:
    if isinstance(part, list):
        return all(isinstance(item, Number) for item in part)
    is_image = hasattr(type(part), "__array_interface__") and not isinstance(part, np.ndarray)
    return is_array(part) or is_image or isinstance(part, (Number, str))


def _summarize(part: Any) -> float:
    if isinstance(part, str):  # of a path only the name, since hosts may keep their files in different folders
        text = os.path.basename(part) if os.path.exists(part) else part
        return zlib.crc32(text.encode(errors="replace")) % 1000
    array = to_numpy(part)
    if not is_array(array):
        return 0.0
    values = np.real(array.flat[:: array.size // _ELEMENTS | 1]).astype(np.float64)
    values = np.nan_to_num(values, posinf=0.0, neginf=0.0)
    return float((np.abs(values) + values / 2) @ np.linspace(1, 2, len(values)))  # no terms cancel, and signs count
