"""Digests by which workers compare their data: a sample's `fingerprint`, and the order of a generator's samples.

Fingerprints show whether the ranks have the same dataset. The order matters where workers take a generator's batches
in turn, and nnlo checks it twice:

- Before training, it rejects a stream that gives the workers the same samples in different orders. If the samples
  themselves differ, as freshly generated ones do, it only warns, but with `split_batches` it rejects the stream.
- After each epoch, the workers' orders of a stream are compared, and in the mode `allreduce` those of a sampler too.
  If they differ, `fit` warns once and goes on.
"""

from __future__ import annotations

import os
import zlib
from collections import defaultdict
from collections.abc import Iterable, Sequence
from numbers import Number
from typing import Any

import numpy as np
import torch

from nnlo.logs import LOG
from nnlo.tensors.structure import is_array, list_arrays, map_leaves

#: Floats are compared to this many bits, since hosts may round differently.
_COMPARED_BITS = 6
#: The numbers of each array of a batch that are looked at.
_COMPARED_NUMBERS = 64
#: The integers of a sample that are looked at: tokens may be followed by more or less padding.
_COMPARED_TOKENS = 8
#: The number of samples that stand for all in `summarize_samples`.
_SKETCH_SIZE = 256
#: The numbers of a fingerprint. Each part of a sample adds to the next number, in turn.
_FINGERPRINT_LENGTH = 8
#: A fingerprint reads about so many elements of an array.
_ELEMENTS = 4096


class OrderDigest:
    """Digests the labels, since features may be augmented at random; the features only if the labels tell nothing."""

    def __init__(self) -> None:
        self.batches = 0
        self._features = 0
        self._labels = 0
        self._label_values: set[float] = set()

    def update(self, x: Any, y: Any) -> None:
        """Add a batch, which `y` None marks as whole."""
        self.batches += 1
        for array in filter(_has_plain_numbers, list_arrays(y)):
            numbers = _pick_numbers(array)
            self._labels = zlib.crc32(numbers.tobytes(), self._labels)
            if len(self._label_values) < 2:
                self._label_values.update(np.nan_to_num(numbers).tolist())
        if len(self._label_values) < 2:
            for array in filter(_has_plain_numbers, list_arrays(x)):
                self._features = zlib.crc32(_pick_numbers(array).tobytes(), self._features)

    @property
    def value(self) -> int:
        """Equal for equal orders."""
        return self._labels if len(self._label_values) > 1 else self._features


class OrderComparison:
    """Compares the digests that the workers report for each epoch, at any time.

    It warns once, and training goes on: batches may rightly differ, if their samples are made anew or augmented.
    """

    def __init__(self) -> None:
        self._first_digests: dict[int, int] = {}
        self._has_warned = False

    def add(self, epoch: int, digest: int) -> None:
        """Take one worker's digest of an epoch, which is counted from 0."""
        if self._first_digests.setdefault(epoch, digest) == digest or self._has_warned:
            return
        self._has_warned = True
        LOG.warning(
            "the training data have yielded other batches on each worker in epoch %d, so sharding them loses samples, "
            "unless these are made anew: seed your own generator alike on all ranks; if validation or model_accuracy "
            "reads the same object, shuffle a copy of any list but file_names, and count epochs by set_epoch(epoch)",
            epoch + 1,
        )


def summarize_samples(batches: Iterable[tuple[Any, Any]]) -> list[list[int]]:
    """What the samples of an epoch are, whatever their order.

    Returns:
        The smallest hashes of the rows of each batch's first array; and for each array whose rows are not all the same,
        the sum of their hashes.
    """
    smallest: list[int] = []
    sums: dict[int, int] = defaultdict(int)
    distinct: dict[int, set[int]] = defaultdict(set)
    for batch in batches:
        for number, array in enumerate(map(to_numpy, list_arrays(batch))):
            limit = _COMPARED_TOKENS if array.dtype.kind == "i" else None
            hashes = [zlib.crc32(row.flat[:limit].tobytes()) for row in np.atleast_1d(array)[:, None]]
            sums[number] += sum(hashes)
            if len(distinct[number]) < 2:
                distinct[number].update(hashes)
            if number == 0:
                smallest = sorted({*smallest, *hashes})[:_SKETCH_SIZE]
    return [smallest, [total for number, total in sums.items() if len(distinct[number]) > 1]]


def has_same_samples(summaries: Sequence[list[list[int]]]) -> bool:
    """Whether, by `summarize_samples`, another worker has most of the first one's samples, or all of its labels."""
    (smallest, sums), *others = summaries
    return any(2 * len({*smallest} & {*other[0]}) > len(smallest) or {*sums} & {*other[1]} for other in others)


def to_numpy(array: Any) -> np.ndarray[Any, Any]:
    if isinstance(array, torch.Tensor):
        array = array.detach().cpu().to_dense()
        if array.dtype is torch.bfloat16 or (array.is_floating_point() and array.itemsize == 1):  # NumPy lacks these
            array = array.float()
        array = array.numpy(force=True)
    return np.asarray(array)


def _has_plain_numbers(array: Any) -> bool:
    """Whether `_pick_numbers` can read an array, which may also hold text, or rows of several lengths."""
    if isinstance(array, torch.Tensor):
        return not (array.is_nested or array.is_quantized)
    return np.asarray(array).dtype.kind in "biufc"


def spread_evenly(count: int, most: int) -> np.ndarray[Any, np.dtype[np.int64]]:
    """The places that stand for `count` items: up to `most` numbers from 0 to `count` - 1, evenly spaced."""
    return np.linspace(0, count - 1, min(count, most)).astype(np.int64)


def _pick_numbers(array: Any) -> np.ndarray[Any, Any]:
    """Some numbers from all over an array, as doubles; floats are rounded."""
    if isinstance(array, torch.Tensor) and array.layout is not torch.strided:  # it may be too large to make dense
        entries = array.detach().to_sparse().coalesce()
        return np.concatenate([_pick_numbers(entries.indices()), _pick_numbers(entries.values())])
    array = to_numpy(array)
    places = spread_evenly(array.size, _COMPARED_NUMBERS)
    numbers = np.asarray(array.flat[places].real, np.float64)
    if array.dtype.kind in "biu":
        return numbers
    fractions, exponents = np.frexp(numbers)
    return np.asarray(np.ldexp(np.round(fractions * 2**_COMPARED_BITS), exponents))


def fingerprint(sample: Any) -> list[float]:
    """A number for each array, image, number and text in a sample of any structure, which rounding changes little."""
    numbers: list[float] = []
    map_leaves(sample, _is_part, lambda part: numbers.append(_summarize(part)))
    return [sum(numbers[place::_FINGERPRINT_LENGTH]) for place in range(_FINGERPRINT_LENGTH)]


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
