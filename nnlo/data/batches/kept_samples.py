"""Counts the samples that a `collate_fn` keeps, since a part of a batch is weighted by their number.

The shapes of a collated part usually show that no sample is missing. If they do not, each sample is collated alone:
a filter makes nothing of a sample that it drops. That also shows which axes count the samples, for the later parts.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from nnlo.data.base import split_batch
from nnlo.data.datasets.whole_collation import differs_only_in_rows
from nnlo.errors import OptionsError
from nnlo.tensors.structure import count_samples, is_array, list_arrays, list_children

_DEPENDS_ON_BATCH = (
    "collate_fn leaves {kept} of {present} samples, but {alone} if it gets each alone, so the parts of a batch would "
    "keep other samples than the batch: let it judge each sample by itself, or in fit give collate_whole=True"
)


class SampleCounter:
    """Counts the samples in the results of one `collate_fn`. Each process that collates has a counter of its own."""

    def __init__(self) -> None:
        self.is_new = True  # whether the counter has not seen a batch yet
        self._must_guess = False
        #: By their places in `list_lengths`, what each sample adds to the lengths that count the samples.
        self._units: dict[int, int] | None = None

    def count(
        self, batch: Any, given: int, present: int, collate_each: Callable[[], list[Any]], may_choose: bool
    ) -> int:
        """Return the number of samples in a batch.

        Args:
            batch: What `collate_fn` has returned.
            given: The number of samples that it has got.
            present: How many of them are not None.
            collate_each: Collates each sample alone, and returns the results that are not empty.
            may_choose: Whether `collate_fn` may choose among its samples, as it gets the same at any world size.

        Raises:
            OptionsError: Unless `may_choose`, if the samples that are kept depend on each other.
        """
        self.is_new = False
        if _is_refilled(batch, given, present):
            return given
        if self._must_guess:
            return guess_samples(batch, given, present)
        if present == 1 or self._is_complete(batch, present):
            return present
        singles = collate_each()
        rows = count_samples(batch)
        are_single_rows = (count_samples(one) == 1 and differs_only_in_rows(batch, one) for one in singles)
        has_fewer_rows = rows < len(singles) and all(are_single_rows)
        if has_fewer_rows and _has_rows_of(batch, singles):
            if not may_choose:
                raise OptionsError(_DEPENDS_ON_BATCH.format(kept=rows, present=present, alone=len(singles)))
            return rows
        if has_fewer_rows or not singles:  # collate_fn packs samples into rows, or needs several
            self._must_guess = True
            return guess_samples(batch, given, present)
        units = _find_units(batch, singles, present)
        kept = present if units else len(singles)  # a sample that is kept may still fail alone, as for lack of boxes
        units = units or _find_units(batch, singles, kept)
        if kept > 1:
            self._units = units
        return kept if units else present

    def _is_complete(self, batch: Any, present: int) -> bool:
        if self._units is None:
            arrays = _list_dense(batch)
            may_be_lists = len(arrays) >= max(present, 3)  # two arrays are inputs and labels
            may_be_time_first = any(array.shape[1:2] == (present,) for array in arrays)
            return count_samples(batch) == present and not (may_be_lists or may_be_time_first)
        lengths = dict(enumerate(list_lengths(batch)))
        return all(lengths.get(place) == unit * present for place, unit in self._units.items())


def _find_units(batch: Any, singles: list[Any], samples: int) -> dict[int, int]:
    """By their places, the lengths that all `singles` share, and that the batch has once for each of its `samples`."""
    columns = enumerate(zip(*map(list_lengths, [batch, *singles]), strict=False))
    return {place: own[0] for place, (total, *own) in columns if len(set(own)) == 1 and 0 < total == own[0] * samples}


def _has_rows_of(batch: Any, singles: list[Any]) -> bool:
    """Whether each row of the batch's first array is that of a single sample."""
    rows, *candidates = (next(array for array in list_arrays(one) if array.ndim) for one in (batch, *singles))
    return all(any((row == candidate).all() for candidate in candidates) for row in rows)


def guess_samples(batch: Any, given: int, present: int) -> int:
    """Return the samples in a batch by its shapes alone. It is made of `given` samples, of which `present` not None."""
    _, y = split_batch(batch)
    if is_array(y) and 0 < len(y) <= given and y.shape[1:2] != (given,):  # the last holds unless time comes first
        return len(y)
    return given if _is_refilled(batch, given, present) else present


def _is_refilled(batch: Any, given: int, present: int) -> bool:
    """Whether `collate_fn` has replaced the samples that are None."""
    return present < given and {len(array) for array in list_arrays(batch) if array.ndim} == {given}


def list_lengths(batch: Any) -> list[int]:
    """Return the number of arrays in a batch, and then the lengths of all their axes."""
    arrays = _list_dense(batch)
    return [len(arrays), *(length for array in arrays for length in array.shape)]


def _list_dense(batch: Any) -> list[Any]:
    """The arrays of a batch, except for nested tensors, which have no shape."""
    return [array for array in list_arrays(batch) if not getattr(array, "is_nested", False)]


def is_empty(batch: Any) -> bool:
    """Return whether `collate_fn` has made nothing: None, or only containers and arrays without elements."""
    if arrays := [array for array in _list_dense(batch) if array.ndim]:
        return all(0 in array.shape for array in arrays)
    children = list_children(batch)
    return batch is None if children is None else all(map(is_empty, children))
