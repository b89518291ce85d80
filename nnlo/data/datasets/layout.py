"""Finds the samples in a collated batch of any structure, to take some of them.

A list of arrays may hold *samples*, with one item for each sample, or *fields*, such as `[x, y]`, where each item has a
row for each sample. nnlo gives a worker some items of a list of samples, but some rows of every item in a list of
fields. Usually the lengths show which it is. But in a batch of 3 samples, a list of three arrays of shape (3, 32, 32)
may be three RGB images, or three fields with a row for each sample. `run.split`, and `fit` with an iterable of batches,
are not told the batch size. For them, the doubt can arise for any list of arrays whose first axes are equally long.

If the doubt remains, nnlo reads the list as it has read it in an earlier batch without doubt. Otherwise it takes for
fields what torch's default `collate_fn` has made, a batch such as `(x, y)`, and items that differ in their class, dtype
or number of axes. A list of up to four arrays that have more rows than the list has items counts as fields too.
nnlo rejects any other list, such as the three RGB images.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import count
from numbers import Real
from typing import Any

import numpy as np
import torch
from torch import Tensor

from nnlo.combinations import NO_ROWS, TWO_READINGS, refuse
from nnlo.errors import OptionsError
from nnlo.tensors.gather.parts import PerSample
from nnlo.tensors.structure import is_array, is_tensordict, list_arrays, map_leaves

#: Stands for the length of an array or a list that has had a row or an item for each sample.
_PER_SAMPLE = -1
#: The place of the batch itself. That of its second part is "/1", and so on.
_TOP = ""
#: A full batch, which shows that the samples lie along the first axis, is expected among so many first batches.
FIRST_BATCHES = 16
#: Batches seldom have more like fields, or images more channels.
_FEW = 4
BY_INDICES = "give run.split() the indices of the samples"
UNPREPARED = "leave the loader unprepared, and give run.split() each array or the indices of the samples"


@dataclass
class BatchLayout:
    """Cuts the batches of one loader: their arrays along the first axis, and their lists with an item for each sample.

    Everything else is the same in all parts, such as a number or an array of one element. A list of like items may
    have two readings: three arrays of three rows are three images, or the fields of a batch of three samples.

    Attributes:
        way: How the user can train on a batch that is refused.
        stacks: Whether lists of arrays are known to hold fields, as those of torch's `default_collate` do.
        warns: Whether this worker says so if it has to leave a batch whole.
        lengths: By their places, what the arrays and lists of earlier batches have shown. Checkpoints hold this.
        flag: The option for which the batches are cut, which a refusal names.
    """

    way: str = BY_INDICES
    stacks: bool = False
    warns: bool = True
    lengths: dict[str, int] = field(default_factory=dict)
    flag: str = "--split-batches"
    #: The places and lengths of the lists in a batch of one sample. Those with several items can only hold fields.
    _lists_of_single: set[tuple[str, int]] = field(default_factory=set, init=False)

    def take(self, batch: Any, rows: slice, samples: int) -> Any:
        """Some rows of a batch of `samples` samples, as views. Raises OptionsError unless it has one way to be cut."""
        lengths: dict[str, int] = {}

        def cut(place: str, part: Any) -> Any:
            if _count_rows(part) == samples and (not _is_list(part) or self._holds_samples(batch, place, part)):
                lengths[place] = _PER_SAMPLE
                return _slice(part, rows)
            if is_array(part) and not _is_one_value(part):
                entry = name_entry(batch, place)
                refuse(NO_ROWS, flag=self.flag, samples=samples, shape=tuple(part.shape), place=entry, way=self.way)
            if _is_list(part):
                lengths[place] = len(part)
            return _map_children(place, part, cut)

        part = cut(_TOP, batch)
        cut = None  # type: ignore[assignment]  # it refers to itself, and so would keep the batch until a collection
        if samples > 1 and _PER_SAMPLE in lengths.values():
            self.lengths |= lengths
        elif samples == 1:
            self._lists_of_single = set(lengths.items())
        return part

    def require_rows(self, batch: Any, samples: int) -> None:
        """After `take`, raise OptionsError if nothing in the batch could be cut."""
        if samples > 1 and not self.lengths:
            raise OptionsError(
                f"--collate-whole finds no array or list of {samples} samples in a {type(batch).__name__}: let the "
                "collate_fn return them in a tuple, a dict or a dataclass"
            )

    def count(self, batch: Any, guess: int) -> int:
        """The samples of a batch of unknown size: by earlier batches, or else the `guess`. Raises OptionsError."""
        known = (part for place, part in _walk(_TOP, batch) if self.lengths.get(place) == _PER_SAMPLE)
        for samples in map(_count_rows, known):
            if samples is not None and fits(batch, samples):
                return samples
        lists = [(place, part) for place, part in _walk(_TOP, batch) if _is_list(part) and not self.stacks]
        if not fits(batch, guess):  # a list of two at the top may be an (x, y) with time first
            sizes = (len(items) for place, items in lists if place != _TOP or (len(items) > 2 and _are_alike(items)))
            return next((samples for samples in sizes if fits(batch, samples)), guess)
        for place, items in lists:
            is_open = len(items) not in (guess, self.lengths.get(place)) and _are_alike(items)
            is_open &= not (guess == 1 and (place, len(items)) in self._lists_of_single)
            if is_open and _has_rows(items, guess) and (place == _TOP or fits(batch, len(items))):
                self._check_fields(batch, place, items, guess)
        return guess

    def _holds_samples(self, batch: Any, place: str, items: Any) -> bool:
        """Whether a list with as many items as the batch has samples holds these, and not fields such as x and y."""
        samples = len(items)
        if isinstance(items, PerSample):
            return True
        if self.lengths.get(place) in (samples, _PER_SAMPLE):
            return self.lengths[place] == _PER_SAMPLE
        is_tuple = place == _TOP and type(items) is tuple  # a collate_fn gets its samples as a list
        if not list_arrays(items):
            return not ((is_tuple or self.stacks) and samples in map(_count_rows, items))
        if self.stacks or not any(_has_rows(item, samples) for item in items):
            return not (self.stacks or is_tuple)
        if not all(fits(item, samples, inner, is_strict=True) for inner, item in _list_children(place, items)):
            return not is_tuple and (place != _TOP or _are_alike(items))
        if samples > 1 and _are_alike(items):
            self._check_fields(batch, place, items, samples)
        return False

    def _check_fields(self, batch: Any, place: str, items: Any, rows: int) -> None:
        """A list with two readings is cut as one of fields: refuse that unless fields usually have this form."""
        are_arrays = all(is_array(item) and _count_rows(item) == rows for item in items)
        if place == _TOP and type(items) is tuple and len(items) <= _FEW:  # a collate_fn gets its samples as a list
            return
        is_usual = place == _TOP and are_arrays and len(items) <= 2
        has_more_rows = are_arrays and rows > len(items)
        if len(items) <= _FEW and (is_usual or has_more_rows):
            return
        way = self.way if self.way == BY_INDICES or rows != len(items) else f"choose another batch size, or {self.way}"
        shape = tuple(list_arrays(items)[0].shape)
        doubt = (
            f"{name_entry(batch, place)} may hold {len(items)} samples, or arrays like {shape} whose rows are samples"
        )
        refuse(TWO_READINGS, flag=self.flag, doubt=doubt, way=way)


def list_entries(batch: Any) -> list[Any]:
    """The items or attributes of a batch that is a container."""
    return [entry for _, entry in _list_children(_TOP, batch)]


def replace_entries(batch: Any, entries: list[Any]) -> Any:
    """A container like `batch`, with these in the places of `list_entries(batch)`."""
    remaining = iter(entries)
    return _map_children(_TOP, batch, lambda *_: next(remaining))


class Alignment:
    """What a batch has in common with its `parts`, which have so many samples as `sizes` says.

    Attributes:
        rows: The places of the arrays and lists that have a row for each sample.
        numbers: By their places, the numbers and the arrays of one element: the batch's, and then those of the parts.
        is_complete: Whether all other entries are without samples too, so that the batch can be cut.
    """

    def __init__(self, whole: Any, parts: Sequence[Any], sizes: Sequence[int]) -> None:
        self.rows: set[str] = set()
        self.numbers: dict[str, list[Any]] = {}
        self.is_complete = len(parts) > 1 and self._add(_TOP, [whole, *parts], [sum(sizes), *sizes])

    def _add(self, place: str, entries: list[Any], sizes: list[int]) -> bool:
        """Note what these entries of the batch and its parts hold, and return whether they can be cut."""
        whole = entries[0]
        is_sparse = isinstance(whole, Tensor) and whole.layout is not torch.strided and not whole.is_nested
        if list(map(_count_rows, entries)) == sizes and not is_sparse:
            self.rows.add(place)
            return True
        if all(isinstance(entry, Real) or (is_array(entry) and _is_one_value(entry)) for entry in entries):
            self.numbers[place] = entries
            return True
        children = [dict(_list_children(place, entry)) for entry in entries]
        if any(map(is_array, entries)) or len(set(map(len, children))) > 1:
            return False
        if not children[0]:  # an object that is not looked into may hold samples
            return entries[0] is entries[1] or not hasattr(entries[0], "__dict__")
        can_cut = [self._add(inner, [own[inner] for own in children], sizes) for inner in children[0]]
        return all(can_cut)

    def take(self, batch: Any, rows: slice, numbers: Mapping[str, Any], place: str = _TOP) -> Any:
        """Some rows of the batch, as views, with these `numbers` in their places."""
        if place in self.rows:
            return _slice(batch, rows)
        if place in numbers:
            return numbers[place]
        return _map_children(place, batch, lambda inner, child: self.take(child, rows, numbers, inner))


def describe_batch(batch: Any) -> Hashable:
    """What batches of one kind have in common, whatever their size."""
    return frozenset(_describe_item(part) for _, part in _walk(_TOP, batch))


def _describe_item(part: Any) -> Hashable:
    """What all samples in a list have in common: a class, a first key, and the type and axes of a first array."""
    key = next(iter(part.keys()), None) if isinstance(part, Mapping) else None
    return type(part), key, *((array.dtype, array.ndim) for array in list_arrays(part)[:1])


def _are_alike(items: Any) -> bool:
    return len({_describe_item(item) for item in items if item is not None}) == 1


def fits(part: Any, samples: int, place: str = _TOP, is_strict: bool = False) -> bool:
    """Whether a batch, or its part at `place`, can be cut into so many samples; if `is_strict`, into like ones."""
    if is_array(part):
        return _count_rows(part) == samples or _is_one_value(part)
    if is_tensordict(part) and _count_rows(part) == samples:
        return True
    if _count_rows(part) == samples and (_are_alike(part) if is_strict else place != _TOP or type(part) is not tuple):
        return True
    return all(fits(child, samples, inner, is_strict) for inner, child in _list_children(place, part))


def _has_rows(part: Any, samples: int) -> bool:
    """Whether `part` has an array with so many rows, or a list with so many like items that hold arrays."""
    candidates = (child for _, child in _walk(_TOP, part) if _count_rows(child) == samples)
    return any(list_arrays(child) and (not _is_list(child) or _are_alike(child)) for child in candidates)


def name_entry(part: Any, place: str) -> str:
    """The Python expression for a place in the batch `part`."""
    name = "batch"
    for number in map(int, place.split("/")[1:]):
        keys = list(part.keys() if isinstance(part, Mapping) else getattr(part, "__dict__", ()))
        name += f"[{keys[number] if number < len(keys) else number!r}]"
        part = _list_children(_TOP, part)[number][1]
    return name


def _is_list(part: Any) -> bool:
    """Subclasses, such as named tuples, have fields instead of samples."""
    return type(part) in (list, tuple, range, PerSample)


def _is_one_value(array: Any) -> bool:
    return bool((array.numel() if isinstance(array, Tensor) else array.size) == 1)


def _count_rows(part: Any) -> int | None:
    """The length of a list, or of the first axis of an array or a TensorDict; None for anything else."""
    if isinstance(part, Tensor) or is_tensordict(part):
        return part.size(0) if part.ndim else None
    return len(part) if _is_list(part) or (isinstance(part, np.ndarray) and part.ndim) else None


def _slice(part: Any, rows: slice) -> Any:
    if isinstance(part, Tensor) and part.is_nested:  # which torch cannot slice
        return torch.nested.as_nested_tensor(list(part.unbind()[rows]), layout=part.layout)
    if is_tensordict(part) or (isinstance(part, Tensor) and part.requires_grad):
        with torch.enable_grad():  # a validation may take derivatives by the rows
            return part[rows]
    return PerSample(part[rows]) if isinstance(part, PerSample) else part[rows]


def _map_children(place: str, part: Any, function: Callable[[str, Any], Any]) -> Any:
    """A container with `function` applied to the place and the value of each entry; anything else as it is."""
    if isinstance(part, Tensor):  # whose attributes are no entries
        return part
    numbers = count()
    return map_leaves(part, lambda child: child is not part, lambda child: function(f"{place}/{next(numbers)}", child))


def _list_children(place: str, part: Any) -> list[tuple[str, Any]]:
    children: dict[str, Any] = {}
    _map_children(place, part, children.setdefault)
    return list(children.items())


def _walk(place: str, part: Any) -> Iterator[tuple[str, Any]]:
    yield place, part
    for child in _list_children(place, part):
        yield from _walk(*child)
