"""Compares a collated batch with the micro-batches that the same `collate_fn` has made of its samples.

There are two ways to make micro-batches, and each is wrong for some programs. A loss that gets the whole batch needs
the rows of the whole collation, since only these are padded alike, and numbered through. A step that works on one
micro-batch needs that collated apart, since a table of boxes or the edges of graphs refer to its own samples.
So does a model that counts on its longest sample to fill the padding: if it fails on the rows, it gets that form.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import accumulate, pairwise
from numbers import Real
from typing import Any

import numpy as np
import torch
from torch import Tensor

from nnlo.data.datasets.layout import Alignment, name_entry
from nnlo.tensors.structure import is_array

_COLLATE_WHOLE = "give --collate-whole (collate_whole=True)"


class WholeCollation:
    """A batch that was collated whole, beside its micro-batches, which were collated apart.

    Args:
        whole: The batch.
        batches: The micro-batches, in their order.
        rows: For each, as many rows as it has samples.

    Attributes:
        has_rows: Whether the batch can be cut, since all that differs between the collations has a row for each
            sample. An axis may have that length by chance in one collation, but hardly in all of them.
    """

    def __init__(self, whole: Any, batches: Sequence[Any], rows: Sequence[slice]) -> None:
        sizes = [part.stop - part.start for part in rows]
        self._whole = whole
        self._cut = [slice(start, stop) for start, stop in pairwise([0, *accumulate(sizes)])]
        self._alignment = Alignment.of(whole, batches, sizes)
        self.has_rows = self._alignment.is_complete and bool(self._alignment.rows)

    def take_rows(self) -> list[Any]:
        """The rows of the whole batch that correspond to each micro-batch. The batch must have rows.

        A count, as of samples or tokens, is that of the micro-batch, just as a worker gets that of its part.
        """
        counts = self._find_counts()
        batches = []
        for number, rows in enumerate(self._cut):
            own = {place: parts[number] for place, parts in counts.items()}
            batches.append(self._alignment.take(self._whole, rows, own))
        return batches

    def _find_counts(self) -> dict[str, list[Any]]:
        """By their places, the micro-batches' numbers that add up to that of the whole batch."""
        counts = {}
        for place, (whole, *parts) in self._alignment.numbers.items():
            total = _read_number(whole)
            if total and math.isclose(total, sum(map(_read_number, parts)), rel_tol=1e-5):
                counts[place] = parts
        return counts

    def describe_doubt(self, is_joined: bool, is_fixed: bool) -> str:
        """A warning if the micro-batches may train otherwise than the whole batch; else "".

        Args:
            is_joined: Whether the loss gets the whole batch.
            is_fixed: Whether the user has asked for micro-batches that are collated apart.
        """
        if not is_joined:
            return self._describe_difference() if self.has_rows and not is_fixed else ""
        if not self.has_rows:
            return self._describe_numbering()
        if is_fixed:
            return self._describe_difference()
        for place in self._find_counts():
            return (
                f"{name_entry(self._whole, place)} is a count for each micro-batch: if the loss of gathered rows needs "
                "that of the whole batch, count these rows instead, or give --collate-whole (collate_whole=True)"
            )
        return ""

    def _describe_difference(self) -> str:
        tables = {place: arrays for place, arrays in self._alignment.rows.items() if all(map(_has_values, arrays))}
        for place, (whole, *parts) in tables.items():
            are_equal = all(_equals_unpadded(whole[rows], part) for rows, part in zip(self._cut, parts, strict=True))
            if not (are_equal or _may_be_reordered(whole, parts)):
                return self._phrase(place, "has other values", f"if it mixes or numbers the samples, {_COLLATE_WHOLE}")
        padded = {place: arrays[0] for place, arrays in tables.items() if len({one.shape[1:] for one in arrays}) > 1}
        if padded and not _marks_padding([arrays[0] for arrays in tables.values()], list(padded.values())):
            cure = f"if the model or the loss depends on the padding, {_COLLATE_WHOLE}"
            return self._phrase(next(iter(padded)), "is padded less", cure)
        return ""

    def _describe_numbering(self) -> str:
        """Offsets and other indices are what a step needs, but the samples' numbers may be labels for the loss."""
        for place, (whole, *_) in self._alignment.rows.items():
            if _has_values(whole) and whole.tolist() == list(range(len(whole))):
                cure = "if the loss needs it, compute that entry after nnlo.gather(); collate_whole=True needs rows"
                return self._phrase(place, "has other numbers", cure)
        return ""

    def _phrase(self, place: str, difference: str, cure: str) -> str:
        entry = name_entry(self._whole, place)
        return f"collate_fn gets each micro-batch, in which {entry} {difference} than in the whole batch: {cure}"


def _read_number(value: Any) -> float:
    """The value of a number or an array of one element; 0 if that is no real number."""
    number = value.item() if is_array(value) else value
    return float(number) if isinstance(number, Real) and not isinstance(number, bool) else 0.0


def _may_be_reordered(whole: Any, parts: list[Any]) -> bool:
    """Whether a batch has the values of its parts, and perhaps one for padding, as if its samples were only sorted."""
    expected = torch.unique(torch.cat([_to_tensor(part).flatten() for part in parts]))
    found = torch.unique(_to_tensor(whole))
    is_padded = any(part.shape[1:] != whole.shape[1:] for part in parts)
    return len(found) <= len(expected) + is_padded and bool(torch.isin(expected, found).all())


def _marks_padding(arrays: list[Any], padded: list[Any]) -> bool:
    """Whether a batch has a mask or its samples' lengths, with which a model can ignore the padding."""
    has_mask = any(((array == 0) | (array == 1)).all() for array in padded)
    has_lengths = any(array.ndim == 1 and array.max().item() in padded[0].shape[1:] for array in arrays)
    return has_mask or has_lengths


def _has_values(array: Any) -> bool:
    """Whether an entry is an array of numbers that can be compared."""
    if isinstance(array, Tensor):
        return not (array.is_nested or array.is_complex())
    return is_array(array) and array.dtype.kind in "biuf"


def _equals_unpadded(rows: Any, part: Any) -> bool:
    """Whether `rows` equal `part`, but for further padding on the right or on the left."""
    if rows.ndim != part.ndim or any(np.less(rows.shape, part.shape)):
        return False
    before = tuple(slice(length) for length in part.shape)
    after = tuple(slice(total - length, None) for total, length in zip(rows.shape, part.shape, strict=True))
    expected = _to_tensor(part)
    return any(torch.allclose(_to_tensor(rows[index]), expected, equal_nan=True) for index in (before, after))


def _to_tensor(array: Any) -> Tensor:
    if isinstance(array, Tensor):
        return array.detach().cpu().float()
    return torch.from_numpy(array.astype(np.float32))
