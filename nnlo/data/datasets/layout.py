"""Finds the samples in a collated batch of any structure, to take some of them."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from itertools import chain, count
from typing import Any

import numpy as np
import torch
from torch import Tensor

from nnlo.compatibility import NO_ROWS, refuse
from nnlo.errors import OptionsError
from nnlo.tensors.structure import is_array, list_arrays, map_leaves

#: Stands for the length of an array or a list that has had a row or an item for each sample.
_PER_SAMPLE = -1
#: The place of the batch itself. That of its second part is "/1", and so on.
_TOP = ""
#: A full batch, which shows that the samples lie along the first axis, is expected among so many first batches.
FIRST_BATCHES = 16


@dataclass
class BatchLayout:
    """Cuts the batches of one loader: their arrays along the first axis, and their lists with an item for each sample.

    Everything else is the same in all parts, such as a number or an array of one element.

    A single batch may leave open what a list is: two arrays of two rows are an (x, y) of two samples, or each the boxes
    of one sample. Earlier batches of another size then decide. If there were none, the arrays are cut.

    Attributes:
        lengths: By their places, what the arrays and lists of earlier batches have shown. Checkpoints hold this.
    """

    lengths: dict[str, int] = field(default_factory=dict)

    def take(self, batch: Any, rows: slice, samples: int) -> Any:
        """Some rows of a batch of `samples` samples, as views.

        Raises:
            OptionsError: If an array has another number of rows, and lies in no list with an item for each sample.
        """
        lengths: dict[str, int] = {}

        def cut(place: str, part: Any) -> Any:
            if self._is_per_sample(place, part, samples):
                lengths[place] = _PER_SAMPLE
                return _slice(part, rows)
            if is_array(part) and not _is_one_value(part):
                refuse(NO_ROWS, samples=samples, shape=tuple(part.shape))
            if _is_list(part) and len(part) != samples:
                lengths[place] = len(part)
            return _map_children(place, part, cut)

        part = cut(_TOP, batch)
        if samples > 1 and _PER_SAMPLE in lengths.values():
            self.lengths |= lengths
        return part

    def learn(self, batch: Any, samples: int) -> None:
        """Note where a batch of a known size has its samples. Raises OptionsError as `take` does."""
        self.take(batch, slice(None), samples)

    def require_rows(self, batch: Any, samples: int) -> None:
        """After `take`, raise OptionsError if nothing in the batch could be cut."""
        if samples > 1 and not self.lengths:
            raise OptionsError(
                f"--collate-whole finds no array or list of {samples} samples in a {type(batch).__name__}: let the "
                "collate_fn return them in a tuple, a dict or a dataclass"
            )

    def count(self, batch: Any, guess: int) -> int:
        """The samples of a batch whose size is not known: by the places of earlier batches, or else the `guess`."""
        known = (part for place, part in _walk(_TOP, batch) if self.lengths.get(place) == _PER_SAMPLE)
        lists = (part for _, part in _list_children(_TOP, batch) if _is_list(part))
        for samples in chain(map(_count_rows, known), [guess], map(len, lists)):
            if samples is not None and fits(batch, samples):
                return samples
        return guess

    def _is_per_sample(self, place: str, part: Any, samples: int) -> bool:
        if _count_rows(part) != samples:
            return False
        if not _is_list(part):
            return True
        if self.lengths.get(place) in (samples, _PER_SAMPLE):
            return self.lengths[place] == _PER_SAMPLE
        if place == _TOP and type(part) is tuple:  # a collate_fn gets its samples as a list
            return not (list_arrays(part) or samples in map(_count_rows, part))
        return not _has_fields(part, samples)


def fits(batch: Any, samples: int) -> bool:
    """Whether a batch can be cut as one of so many samples."""
    return all(_fits(part, samples) for part in (batch if type(batch) is tuple else [batch]))


def _fits(part: Any, samples: int) -> bool:
    if _count_rows(part) == samples:
        return True
    if is_array(part):
        return _is_one_value(part)
    return all(_fits(child, samples) for _, child in _list_children(_TOP, part))


def _has_fields(items: Any, samples: int) -> bool:
    """Whether a list that has as many items as the batch has samples looks like an (x, y) instead."""
    arrays = list_arrays(items)
    if all(_fits(array, samples) for array in arrays):
        return samples in map(_count_rows, arrays)
    # Other arrays have to lie in lists of samples, beside an array of the whole batch.
    beside = [item for item in items if not (_is_list(item) and len(item) == samples)]
    return all(_fits(item, samples) for item in beside) and samples in map(_count_rows, list_arrays(beside))


def _is_list(part: Any) -> bool:
    """Subclasses, such as named tuples, have fields instead of samples."""
    return type(part) in (list, tuple, range)


def _is_one_value(array: Any) -> bool:
    return bool((array.numel() if isinstance(array, Tensor) else array.size) == 1)


def _count_rows(part: Any) -> int | None:
    """The length of a list or of an array's first axis; None for anything else."""
    if isinstance(part, Tensor):
        return part.size(0) if part.ndim else None
    return len(part) if _is_list(part) or (isinstance(part, np.ndarray) and part.ndim) else None


def _slice(part: Any, rows: slice) -> Any:
    if isinstance(part, Tensor) and part.is_nested:  # which torch cannot slice
        return torch.nested.as_nested_tensor(list(part.unbind()[rows]), layout=part.layout)
    return part[rows]


def _map_children(place: str, part: Any, function: Callable[[str, Any], Any]) -> Any:
    """A container with `function` applied to the place and the value of each entry; anything else as it is."""
    if isinstance(part, Tensor):  # whose attributes are no entries
        return part
    numbers = count()
    return map_leaves(part, lambda child: child is not part, lambda child: function(f"{place}/{next(numbers)}", child))


def _list_children(place: str, part: Any) -> list[tuple[str, Any]]:
    children = []

    def collect(place: str, child: Any) -> Any:
        children.append((place, child))
        return child

    _map_children(place, part, collect)
    return children


def _walk(place: str, part: Any) -> Iterator[tuple[str, Any]]:
    yield place, part
    for child in _list_children(place, part):
        yield from _walk(*child)
