"""Compares a collated batch with the micro-batches that the same `collate_fn` has made of its samples.

There are two ways to make micro-batches, and each is wrong for some programs. A loss that gets the whole batch needs
the rows of the whole collation, since only these are padded alike, and numbered through. A step that works on one
micro-batch needs that collated apart, since a table of boxes or the edges of graphs refer to its own samples.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate, pairwise
from typing import Any

import numpy as np
import torch
from torch import Tensor

from nnlo.data.datasets.layout import align_entries, name_entry, take_entries
from nnlo.tensors.structure import is_array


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
        self._entries, is_complete = align_entries(whole, batches, sizes)
        self.has_rows = is_complete and bool(self._entries)

    def take_rows(self) -> list[Any]:
        """The rows of the whole batch that correspond to each micro-batch. The batch must have rows."""
        return [take_entries(self._whole, self._entries.keys(), rows) for rows in self._cut]

    def describe_doubt(self, is_joined: bool, is_fixed: bool) -> str:
        """A warning if micro-batches that are collated apart may train otherwise than the batch; else "".

        Args:
            is_joined: Whether the loss gets the whole batch.
            is_fixed: Whether the user has asked for micro-batches that stand by themselves.
        """
        if not is_joined and (is_fixed or not self.has_rows):
            return ""
        tables = {place: arrays for place, arrays in self._entries.items() if all(map(_has_values, arrays))}
        for place, (whole, *parts) in tables.items():
            if not all(_equals_unpadded(whole[rows], part) for rows, part in zip(self._cut, parts, strict=True)):
                return self._phrase(place, "has other values", "if it mixes or numbers the samples")
        padded = {place: arrays[0] for place, arrays in tables.items() if len({one.shape[1:] for one in arrays}) > 1}
        if padded and not _marks_padding([arrays[0] for arrays in tables.values()], list(padded.values())):
            return self._phrase(next(iter(padded)), "is padded less", "if the model or the loss depends on the padding")
        return ""

    def _phrase(self, place: str, difference: str, condition: str) -> str:
        cure = "give --collate-whole (collate_whole=True)"
        if not self.has_rows:
            cure = "compute that entry after nnlo.gather(), since collate_whole=True needs a row for each sample"
        entry = name_entry(self._whole, place)
        fault = f"collate_fn gets each micro-batch, in which {entry} {difference} than in the whole batch"
        return f"{fault}: {condition}, {cure}"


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
