"""Cuts what a script gives `Run.accumulate` into micro-batches: a loader's batch, changed or not, or several.

N stands for `micro_batch`. The first case that applies decides:

1. The batches of several prepared loaders, such as a tuple from `zip(loader_a, loader_b)`. Each loader's batch is cut
   by the cases below, and the function gets a piece of each, with at most N samples of the largest batch. Every
   micro-batch has at least one sample of every loader, even if the largest batch's piece then exceeds N.
2. An unchanged batch that your own `collate_fn` has made. nnlo calls `collate_fn` on the samples of each micro-batch,
   and the function gets the result. If the function calls `nnlo.gather` and the batch has a row for each sample, it
   gets N rows of the whole batch instead.
3. A batch whose tensors have one row for each sample. The function gets N rows at a time. That also holds if the loop
   has converted or changed the tensors, or has dropped some samples.
4. The loader's tensors with their first axes merged, as by `x.flatten(0, 1)`. The function gets the rows of N samples.
   With 5 crops for each image and N = 4, those are 20 rows.
5. Tensors that have more rows than samples for another reason, as after `torch.cat([view_a, view_b])`. If the batch has
   more than N samples, nnlo warns, takes each row for a sample, and gives the function N rows at a time. That is right
   if the loss is a mean over rows. If the loss relates rows to each other, as a contrastive loss does, pass the views
   separately and concatenate them within the function.
6. A batch without a row for each sample, such as a batch of graphs, in which the loop has added or removed entries.
   nnlo warns, and the function gets what `collate_fn` makes of each micro-batch, without your additions or removals.
   Make them within the function.
7. A batch without a row for each sample, whose values the loop has changed. nnlo cannot cut it, and rejects it if it
   has more than N samples. Pass the batch as the loader has yielded it, and change it within the function.

A batch that comes from neither a prepared loader nor `run.split` is cut into pieces of N rows.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from itertools import pairwise
from typing import Any, NamedTuple

from torch import Tensor

from nnlo.data.datasets.layout import BatchLayout, describe_batch, fits, list_entries, replace_entries
from nnlo.data.datasets.micro_batches import CollatedMicroBatches, cut_micro_batches, has_rows, take_rows
from nnlo.data.datasets.whole_collation import WholeCollation
from nnlo.errors import OptionsError
from nnlo.loop.data.contents import mark_batch
from nnlo.loop.data.iterators import Iterators, LoaderIterator
from nnlo.loop.data.queue import FetchedBatch
from nnlo.model.micro_batches.passes import MicroBatch
from nnlo.tensors.structure import count_samples, list_arrays

_WAY = (
    "give run.accumulate() the batch as a prepared loader has yielded it, and change it within the function, or give "
    "it the indices of the samples"
)


class _Piece(NamedTuple):
    """The samples of one loader within the script's batch, which `value` holds.

    Attributes:
        fetched: The batch that they are from; None if that is not known.
        rows: The length of the first axis of `value`, which is a multiple of `samples`.
        collated: The micro-batches that the loader's `collate_fn` has made of them, if `value` is unchanged.
        has_two_forms: Whether they may also be the rows of `value`.
    """

    value: Any
    fetched: FetchedBatch | None
    samples: int
    rows: int
    collated: CollatedMicroBatches | None = None
    has_two_forms: bool = False


class CutBatch(NamedTuple):
    """The script's batch in micro-batches.

    Attributes:
        micro_batches: With several loaders, their sizes and rows are those of the first.
        samples: The size of the batch, 0 for a padding batch; None if it is not known to be from a loader.
        is_proportional: Whether each loader has the same share of its samples in each micro-batch.
        has_two_forms: Whether some loader's micro-batches may be its batch's rows, or collated apart.
    """

    micro_batches: list[MicroBatch]
    samples: int | None
    is_proportional: bool
    has_two_forms: bool


class BatchCutter:
    """Cuts each batch by what it is now, into micro-batches of at most `most` samples of each loader."""

    def __init__(self, iterators: Iterators, most: int, warn: Callable[[str], None]) -> None:
        self._iterators = iterators
        self._most = most
        self._warn = warn
        self._layouts: dict[object, BatchLayout] = {}
        self._held: list[FetchedBatch] = []
        self._stacks = False
        self._prefers_rows = False

    def cut(self, batch: Any, reading: LoaderIterator | None, prefers_rows: bool) -> CutBatch:
        """Cut `batch`, or raise OptionsError. `reading` has yielded the script's latest batch.

        With `prefers_rows`, a batch with a row for each sample is cut although its micro-batches were collated.
        """
        self._prefers_rows = prefers_rows
        self._stacks = reading is not None and reading.source.stacks
        self._held = self._iterators.list_held(reading)
        entries = list_entries(batch) if len(self._held) > 1 else []
        origins = [self._find_origin(entry) for entry in entries]
        if len(set(origins) - {None}) > 1:
            return self._cut_together(batch, entries, origins)
        piece = self._read(batch, self._find_origin(batch) or next(iter(self._held), None))
        return self._number([piece], self._take(piece, cut_micro_batches(piece.samples, self._most)), True)

    def _find_origin(self, value: Any) -> FetchedBatch | None:
        """The fetched batch that `value` is from: by its tensors, or if these are converted, by its size."""
        return self._iterators.find_batch(value) or next(
            (held for held in self._held if list_arrays(value) and _has_rows(value, held.size)), None
        )

    def _read(self, value: Any, fetched: FetchedBatch | None) -> _Piece:
        size = fetched.size if fetched else 0
        if fetched and fetched.collate and mark_batch(value) == fetched.marks:
            apart = fetched.collate()
            assert apart.rows is not None
            collation = WholeCollation(value, apart.batches, apart.rows)
            batches = collation.take_rows() if self._prefers_rows and collation.has_rows else apart.batches
            return _Piece(value, fetched, size, size, CollatedMicroBatches(batches, apart.rows), collation.has_rows)
        if size and _has_rows(value, size):
            return _Piece(value, fetched, size, size)
        if fetched and fetched.collate and value is fetched.yielded and _keeps_values(value, fetched):
            self._warn(
                "run.accumulate(): the loop has added or removed entries of a batch without a row for each sample, "
                "and the function gets micro-batches as collate_fn has made them: change them within the function"
            )
            return _Piece(value, fetched, size, size, fetched.collate())
        rows = self._choose_layout(value).count(value, count_samples(value))
        if not fits(value, rows):  # it may need no cut
            return _Piece(value, fetched, size or rows, size or rows)
        if rows <= size:  # some samples were left out
            return _Piece(value, fetched, rows, rows)
        waiting = {other for held in self._held for other in held.queue.waiting}
        if fetched is None or not size or rows == sum(other.size for other in waiting):
            return _Piece(value, None, rows, rows)
        if size <= self._most or self._is_flattened(value, rows, size):
            return _Piece(value, fetched, size, rows)
        if fetched not in waiting:
            return _Piece(value, None, rows, rows)
        self._warn(
            "run.accumulate() gets more rows than the batch has samples, and takes each row for a sample: if the loss "
            "relates rows to each other, such as two views of an image, join or reshape them within the function"
        )
        return _Piece(value, fetched, rows, rows)

    def _is_flattened(self, value: Any, rows: int, samples: int) -> bool:
        """Whether the arrays are those of a fetched batch with their first axes merged, as by `flatten(0, 1)`."""
        fetched = {_locate(array) for array in self._iterators.list_arrays()} - {None}
        return not rows % samples and all(_locate(array) in fetched for array in list_arrays(value) if array.ndim)

    def _choose_layout(self, value: Any) -> BatchLayout:
        return self._layouts.setdefault(describe_batch(value), BatchLayout(_WAY, self._stacks))

    def _take(self, piece: _Piece, cut: list[slice]) -> list[tuple[Any, slice]]:
        """The micro-batches of a piece, each with its samples' rows."""
        if piece.collated and cut == cut_micro_batches(piece.samples, self._most):
            parts = [tuple(part) if type(piece.value) is tuple else part for part in piece.collated.batches]
            return list(zip(parts, piece.collated.rows or cut, strict=True))
        by_rows = [_scale(rows, piece.rows, piece.samples) for rows in cut]
        return list(zip(take_rows(piece.value, by_rows, self._choose_layout(piece.value)), cut, strict=True))

    def _cut_together(self, batch: Any, entries: list[Any], origins: list[FetchedBatch | None]) -> CutBatch:
        """Cut the batches of several loaders into equally many micro-batches each, in proportion if they allow it."""
        pieces = {
            number: self._read(entry, origin)
            for number, (entry, origin) in enumerate(zip(entries, origins, strict=True))
            if origin or any(array.ndim for array in list_arrays(entry))
        }
        sizes = [piece.samples for piece in pieces.values()]
        largest = max(sizes)
        cut = _cut_largest(sizes, self._most)
        taken = {
            number: self._take(piece, [_scale(rows, piece.samples, largest) for rows in cut])
            for number, piece in pieces.items()
        }
        if len(set(map(len, taken.values()))) > 1:
            raise OptionsError("a micro-batch has lost all samples of one loader: give each its own run.accumulate()")
        first = min(pieces)
        parts = []
        for index, (_, rows) in enumerate(taken[first]):
            own = [taken[number][index][0] if number in taken else entry for number, entry in enumerate(entries)]
            parts.append((replace_entries(batch, own), rows))
        shares = {round(origin.share, 9) for origin in origins if origin}
        is_proportional = len(shares) == 1 and not any(rows.start * size % largest for rows in cut for size in sizes)
        return self._number(list(pieces.values()), parts, is_proportional)

    def _number(self, pieces: list[_Piece], parts: list[tuple[Any, slice]], is_proportional: bool) -> CutBatch:
        fetched = pieces[0].fetched
        first_row = fetched.rows.start if fetched else 0
        has_two_forms = any(piece.has_two_forms for piece in pieces)
        is_cut = has_two_forms and self._prefers_rows
        micro_batches = [
            MicroBatch(part, rows.stop - rows.start, first_row + rows.start, is_cut) for part, rows in parts
        ]
        samples = sum(micro_batch.samples for micro_batch in micro_batches)
        known = None if fetched is None else min(samples, fetched.samples)
        return CutBatch(micro_batches, known, is_proportional, has_two_forms)


def _keeps_values(batch: Any, fetched: FetchedBatch) -> bool:
    """Whether the entries that a batch has had since it was fetched are unchanged."""
    before = dict(fetched.marks or ())
    return all(before.get(path, mark) == mark for path, mark in mark_batch(batch))


def _has_rows(value: Any, samples: int) -> bool:
    return fits(value, samples) and has_rows(value, samples, BatchLayout(stacks=True))


def _locate(array: Any) -> tuple[int, int] | None:
    """The memory of a contiguous tensor."""
    is_plain = type(array) is Tensor and not (array.is_sparse or array.is_nested) and array.is_contiguous()
    return (array.data_ptr(), array.nbytes) if is_plain else None


def _cut_largest(sizes: list[int], most: int) -> list[slice]:
    """The micro-batches of the largest of several batches. Each needs a sample of the smallest batch too."""
    largest = max(sizes)
    unit = largest // math.gcd(*sizes)
    if unit == 1:
        return cut_micro_batches(largest, most)
    size = most // unit * unit or max(most, math.ceil(largest / min(sizes)))
    return [slice(start, stop) for start, stop in pairwise([*range(0, largest, size), largest])]


def _scale(rows: slice, numerator: int, denominator: int) -> slice:
    return slice(rows.start * numerator // denominator, rows.stop * numerator // denominator)
