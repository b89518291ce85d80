"""A digest of the order of a generator's samples, by which workers that take its batches in turn compare it."""

from __future__ import annotations

import zlib
from typing import Any

import numpy as np
import torch

from nnlo.tensors.structure import list_arrays

#: Floats are compared to this many bits, since hosts may round differently.
_COMPARED_BITS = 6
#: The numbers of each array of a batch that are looked at.
_COMPARED_NUMBERS = 64


class OrderDigest:
    """Digests the labels, since features may be augmented at random; the features only if the labels tell nothing."""

    def __init__(self) -> None:
        self._features = 0
        self._labels = 0
        self._label_values: set[float] = set()

    def update(self, x: Any, y: Any) -> None:
        """Add a batch, which `y` None marks as whole."""
        for array in list_arrays(y):
            numbers = _pick_numbers(array)
            self._labels = zlib.crc32(numbers.tobytes(), self._labels)
            if len(self._label_values) < 2:
                self._label_values.update(np.nan_to_num(numbers).tolist())
        if len(self._label_values) < 2:
            for array in list_arrays(x):
                self._features = zlib.crc32(_pick_numbers(array).tobytes(), self._features)

    @property
    def value(self) -> int:
        """Equal for equal orders."""
        return self._labels if len(self._label_values) > 1 else self._features


def _pick_numbers(array: Any) -> np.ndarray[Any, Any]:
    """Some numbers from all over an array, as doubles; floats are rounded."""
    if isinstance(array, torch.Tensor):
        array = array.detach().cpu().to_dense()
        array = (array.float() if array.dtype is torch.bfloat16 else array).numpy(force=True)
    places = np.linspace(0, array.size - 1, min(array.size, _COMPARED_NUMBERS)).astype(int)
    numbers = np.asarray(array.flat[places].real, np.float64)
    if array.dtype.kind in "biu":
        return numbers
    fractions, exponents = np.frexp(numbers)
    return np.asarray(np.ldexp(np.round(fractions * 2**_COMPARED_BITS), exponents))
