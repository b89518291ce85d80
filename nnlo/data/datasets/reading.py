"""Reads a worker's part of a batch from a map-style dataset: sample by sample, and micro-batch by micro-batch.

A call for several samples, of `__getitems__` or `collate_fn`, is seeded by its first row in the global batch. Arrays,
files, and a `TensorDataset` without a `collate_fn` run no code of the user's, and get no seeds.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import numpy as np
from torch.utils.data import Subset

from nnlo.data.arrays.rows import Rows
from nnlo.data.batches.kept_samples import SampleCounter, guess_samples, is_empty, list_lengths
from nnlo.data.cut import LEAST_PART, divide_rows, reorder
from nnlo.data.datasets.collate import Collate
from nnlo.data.datasets.layout import BatchLayout, fits
from nnlo.data.datasets.micro_batches import cut_micro_batches, has_rows, take_rows
from nnlo.data.datasets.whole_collation import WholeCollation, differs_only_in_rows, is_joined_from
from nnlo.data.loader import mix_seed
from nnlo.io_errors import raise_if_io_error, suppress_unless_io_error
from nnlo.observer import Observer
from nnlo.runtime.rng import DataRngState
from nnlo.tensors.placement import copy_samples
from nnlo.tensors.structure import count_samples, list_arrays

GetSamples = Callable[[Any], Any]


class Collations(NamedTuple):
    """The result of `PartKeys.read` if it is more than one batch. A DataLoader pins the tensors in a named tuple.

    Attributes:
        whole: The whole part, if `Reading.keeps_whole`.
        batches: The micro-batches that have a sample.
        rows: For each micro-batch, a slice that begins at its first row in the part, and is as long as the micro-batch.
        fallback: If `batches` are rows of the whole part, the micro-batches that were collated apart.
        kept: The number of samples in `whole`, if `collate_fn` has dropped some.
        is_dummy: Whether `collate_fn` has dropped all samples, so that `whole` has other samples of the global batch.
    """

    whole: Any
    batches: list[Any]
    rows: list[slice]
    fallback: Sequence[Any] = ()
    kept: int | None = None
    is_dummy: bool = False


class _Collator(NamedTuple):
    """The user's functions and a counter, for counting kept samples by calls that `nnlo check` does not record."""

    get_samples: GetSamples
    collate: Collate
    counter: SampleCounter


@dataclass(frozen=True)
class Reading:
    """How the batches of a dataset are read.

    Attributes:
        is_seeded: Whether each call of the dataset or of `collate_fn` has a seed of its own.
        has_own_collation: Whether the user's code makes the batches, in the place of torch's `default_collate`.
        takes_batches: Whether the dataset is indexed with all keys of a batch at once, as for `batch_size=None`.
        has_getitems: Whether the dataset has a method that reads several samples in one call.
        size: The most samples that one call of the dataset or of the user's `collate_fn` gets; None for the whole part.
        keeps_whole: Whether the whole part is collated in any case, as a custom loop needs it.
        is_fixed: The option `fixed_micro_batches`, with which each micro-batch has to be collated by itself.
        cuts_rows: Whether to cut the micro-batches from the collated part, provided that it has a row for each sample.
        is_for_team: Whether the parts of a batch are read by `TeamKeys`.
    """

    is_seeded: bool
    has_own_collation: bool
    takes_batches: bool
    has_getitems: bool
    size: int | None = None
    keeps_whole: bool = False
    is_fixed: bool = False
    cuts_rows: bool = False
    is_for_team: bool = False

    @property
    def seeds_samples(self) -> bool:
        """Whether each sample is read with a seed of its own."""
        return self.is_seeded and not (self.takes_batches or self.has_getitems)

    def cut(self, samples: int) -> list[slice]:
        """The rows of each micro-batch of a part."""
        return cut_micro_batches(samples, self.size) if self.size else [slice(0, samples)]


def has_getitems(dataset: Any) -> bool:
    """Whether a dataset has a `__getitems__`. The method of a `Subset` does not count: it only passes keys on."""
    while getattr(type(dataset), "__getitems__", None) is Subset.__getitems__:
        dataset = dataset.dataset
    return bool(getattr(dataset, "__getitems__", None))


def take_keys(keys: Any, rows: slice, sorting: Rows | None) -> Any:
    """Return the `keys` in the slice `rows`. With `sorting`, the keys are first put into that order by size."""
    return keys[rows] if sorting is None else reorder(keys, sorting[rows])


class PartKeys(list[Any]):
    """The keys of a worker's part of a batch, which can read that part in any process.

    Args:
        keys: The keys of the global batch.
        rows: The worker's slice of them.
        seed: The seed of the global batch. A sample's seed is `seed` plus the sample's row in `keys`.
        sorting: If the batch is sorted by size, the rows of `keys` in that order. `rows` then counts in that order.
    """

    def __init__(self, keys: Any, rows: slice, reading: Reading, seed: int, sorting: Rows | None = None) -> None:
        own = take_keys(keys, rows, sorting)
        super().__init__(own.tolist() if isinstance(own, np.ndarray) else own)
        self._drawn_rows = range(len(keys))[rows] if sorting is None else sorting[rows].tolist()
        self._all_keys = keys if reading.has_own_collation else ()
        self._sorting = sorting
        self.reading = reading
        self.seed = seed
        self.first_row = rows.start
        self.global_samples = len(keys)
        self._watcher = Observer.current.watch_reading(self) if Observer.current else None

    def read(self, dataset: Any, get_samples: GetSamples, collate: Collate, counter: SampleCounter) -> Any:
        """Return the collated part, or `Collations`. This seeds the global generators, which the caller restores."""
        self._collator = _Collator(get_samples, collate, counter)
        if self._watcher is None:
            return self._read(get_samples, collate)
        with self._watcher.watch(dataset, get_samples, collate) as functions:
            return self._read(*functions)

    def _read(self, get_samples: GetSamples, collate: Collate) -> Any:
        reading = self.reading
        cut = reading.cut(len(self))
        groups = [self._read_samples(get_samples, rows) for rows in cut]
        if not reading.has_own_collation:
            return collate(self._join(groups, get_samples))
        if len(cut) == 1 and reading.keeps_whole:
            whole = self._collate_whole(collate, groups[0])
            return whole.whole if whole.kept is None else whole
        try:
            return self._collate_micro_batches(get_samples, collate, groups, cut)
        except Exception as error:
            if len(cut) == 1 or reading.is_fixed:
                raise
            raise_if_io_error("collating a batch", error)
            # A collate_fn may count on the size of its batch, as one that mixes pairs of samples does.
            whole = self._collate(collate, self._read_samples(get_samples, slice(0, len(self))), cut[0])
            if not has_rows(whole, len(self), BatchLayout()):
                raise
            return whole

    def _collate_micro_batches(
        self, get_samples: GetSamples, collate: Collate, groups: list[Any], cut: list[slice]
    ) -> Collations:
        """Collate each group of samples, and also the whole part if the `Reading` has a use for it."""
        reading = self.reading
        present = sum(map(self._count_present, groups, cut))
        cuts_rows = reading.cuts_rows and len(cut) > 1 and present > 0
        if not (reading.keeps_whole or cuts_rows):
            return self._collate_apart(collate, groups, cut)
        samples = copy_samples(self._join(groups, get_samples))  # a collate_fn may change its samples
        if reading.keeps_whole:
            part = self._collate_whole(collate, samples)
            apart = self._collate_apart(collate, groups, cut)
            return part._replace(batches=apart.batches, rows=apart.rows)
        whole, _ = self._collate_and_count(collate, samples, slice(0, len(self)))
        apart = self._collate_apart(collate, groups, cut)
        collation = WholeCollation(whole, apart.batches, apart.rows)
        if collation.has_rows:
            return Collations(None, collation.take_rows(), apart.rows, fallback=apart.batches)
        return apart

    def _collate_apart(self, collate: Collate, groups: list[Any], cut: list[slice]) -> Collations:
        collations = Collations(None, [], [])
        for samples, rows in zip(groups, cut, strict=True):
            batch, kept = self._collate_and_count(collate, samples, rows)
            if kept:
                collations.batches.append(batch)
                collations.rows.append(slice(rows.start, rows.start + kept))
        return collations

    def _collate_whole(self, collate: Collate, samples: Any) -> Collations:
        """Collate the part for a custom loop, which needs a batch to stay in step even if no sample is left."""
        batch, kept = self._collate_and_count(collate, samples, slice(0, len(self)))
        if kept:
            return Collations(batch, [], [], kept=kept if kept < len(self) < self.global_samples else None)
        keys = self._list_all_keys()
        size = max(len(self), LEAST_PART)
        for start in range(0, len(keys), size):
            others = keys[start : start + size]
            if (dummy := self._try_keys(others)) is not None:
                kept = sum(self._try_keys([key]) is not None for key in others)
                return Collations(dummy, [], [], kept=kept or len(others), is_dummy=True)
        return Collations(self._collate(collate, samples, slice(0, len(self))), [], [])  # as one process gets it

    def _collate_and_count(self, collate: Collate, samples: Any, rows: slice) -> tuple[Any, int]:
        """Return the batch of these `rows`, and the number of samples that `collate_fn` has kept, which may be 0."""
        given = rows.stop - rows.start
        present = self._count_present(samples, rows)
        if given == self.global_samples:  # which is not weighted against other parts
            batch = self._collate(collate, samples, rows)
            return batch, guess_samples(batch, given, present or given)
        if not present:
            return None, 0
        counter = self._collator.counter
        # The counter learns from the first batch by collating its samples again. Reading them again could advance the
        # dataset, and a collate_fn may change its samples, so they are copied.
        spare = copy_samples(samples) if counter.is_new and self._is_list(samples, given) else None
        try:
            batch = self._collate(collate, samples, rows)
        except Exception as error:
            raise_if_io_error("collating a batch", error)
            if self._adds_nothing(rows):
                return None, 0
            raise
        if is_empty(batch):
            return None, 0
        collate_each = partial(self._collate_each, rows, spare)
        return batch, counter.count(batch, given, present, collate_each, may_choose=self.reading.is_fixed)

    def _collate_each(self, rows: slice, samples: list[Any] | None) -> list[Any]:
        """Return what `collate_fn` makes of each sample alone, if anything. Without `samples`, they are read again."""

        def read(row: int) -> Any:
            if samples is None:
                return self._read_samples(self._collator.get_samples, slice(row, row + 1))
            return [samples[row - rows.start]]

        singles = [self._try_samples(partial(read, row)) for row in range(rows.start, rows.stop)]
        return [single for single in singles if single is not None]

    def _adds_nothing(self, rows: slice) -> bool:
        """Whether `collate_fn` has failed on these rows because it drops them all, and not for another reason."""
        keys = self._list_all_keys()
        whole = self._try_keys(keys)
        if not list_arrays(whole) or self._collate_each(rows, None):
            return False
        others = self._try_keys(keys[: self.first_row + rows.start] + keys[self.first_row + rows.stop :])
        return list_lengths(whole) == list_lengths(others)

    def _list_all_keys(self) -> list[Any]:
        keys = take_keys(self._all_keys, slice(0, self.global_samples), self._sorting)
        return list(keys.tolist() if isinstance(keys, np.ndarray) else keys)

    def _try_keys(self, keys: list[Any]) -> Any:
        return self._try_samples(partial(self._collator.get_samples, keys))

    def _try_samples(self, read: Callable[[], Any]) -> Any:
        """Return the batch of the samples that `read` returns; None if `collate_fn` fails or leaves nothing."""
        with nullcontext() if self.reading.is_seeded else DataRngState(), suppress_unless_io_error("collating a batch"):
            batch = self._collator.collate(read())
            return None if is_empty(batch) else batch
        return None

    def _is_list(self, samples: Any, given: int) -> bool:
        """Whether the dataset has returned single samples, and not a batch of its own making."""
        return not self.reading.takes_batches and type(samples) is list and len(samples) == given

    def _count_present(self, samples: Any, rows: slice) -> int:
        """The number of samples that the dataset has returned for these rows. It returns None for a missing sample."""
        given: int = rows.stop - rows.start
        return sum(sample is not None for sample in samples) if self._is_list(samples, given) else given

    def _read_samples(self, get_samples: GetSamples, rows: slice) -> Any:
        if not self.reading.seeds_samples:
            if self.reading.is_seeded:
                DataRngState.seed(self.seed + self.first_row + rows.start)
            return get_samples(self[rows])
        samples = []
        for row, key in zip(self._drawn_rows[rows], self[rows], strict=True):
            DataRngState.seed(self.seed + row)
            samples += get_samples([key])
        return samples

    def _collate(self, collate: Collate, samples: Any, rows: slice) -> Any:
        if self.reading.is_seeded:
            DataRngState.seed(mix_seed(self.seed, self.first_row + rows.start))
        return collate(samples)

    def _join(self, groups: list[Any], get_samples: GetSamples) -> Any:
        """The samples of all micro-batches. They are read again if the dataset has collated them itself."""
        if len(groups) == 1:
            return groups[0]
        sizes = [len(samples) if type(samples) is list else None for samples in groups]
        if self.reading.takes_batches or sizes != [rows.stop - rows.start for rows in self.reading.cut(len(self))]:
            return get_samples(list(self))
        return [sample for samples in groups for sample in samples]


class TeamKeys(PartKeys):
    """The keys of a part of a team's batch. The rank reads the other parts too, to get the batch of a single worker.

    The dataset then draws the same random numbers, and `collate_fn` sees the same samples.

    Args:
        keys: The keys of the whole batch.
        rows: This rank's slice of them.
        parts: The slices of all ranks.
    """

    def __init__(self, keys: Any, rows: slice, parts: Sequence[slice], reading: Reading) -> None:
        super().__init__(keys, rows, reading, 0)
        self._batch = PartKeys(keys, slice(0, len(keys)), reading, 0)
        self._parts = [part for part in parts if part.start < part.stop]

    def _read(self, get_samples: GetSamples, collate: Collate) -> Any:
        batch = self._batch
        if len(self._parts) == 1 or self.reading.size or not self.reading.has_own_collation:
            if self.first_row:
                get_samples(batch[: self.first_row])
            return super()._read(get_samples, collate)
        samples = get_samples(batch[:])
        is_list = self._is_list(samples, len(batch))
        groups = [samples[part] if is_list else get_samples(batch[part]) for part in self._parts]
        present = list(map(self._count_present, groups, self._parts))
        shares = []
        if any(present):
            whole = collate(copy_samples(samples))  # a collate_fn may change its samples
            shares = [(whole, guess_samples(whole, len(batch), len(batch)))]  # for the leader, if it has no parts
            with suppress_unless_io_error("collating a batch"):  # a collate_fn may count on the size of its batch
                shares = (all(present) and self._divide(whole, list(map(collate, groups)), present)) or shares
        own = shares[[part.start for part in self._parts].index(self.first_row) :][:1]
        return Collations(None, [part for part, _ in own], [slice(0, size) for _, size in own])

    def _divide(self, whole: Any, apart: list[Any], present: list[int]) -> list[tuple[Any, int]]:
        """Each rank's part with its size: rows of the `whole` batch, or else what was collated `apart`.

        Returns [] if the parts do not add up to the batch.
        """
        given = [part.stop - part.start for part in self._parts]
        sizes = list(map(guess_samples, apart, given, present))
        collation = WholeCollation(whole, apart, [slice(0, size) for size in sizes])
        if collation.has_rows:
            return list(zip(collation.take_rows(), sizes, strict=True))
        kept = count_samples(whole)  # fewer than the samples, if collate_fn leaves some out
        if 0 < kept <= sum(present) and differs_only_in_rows(whole, apart[0]) and fits(whole, kept):
            cut = [rows for rows in divide_rows(kept, given) if rows.start < rows.stop]
            sizes = [rows.stop - rows.start for rows in cut]
            return list(zip(take_rows(whole, cut, BatchLayout()), sizes, strict=True))
        return list(zip(apart, sizes, strict=True)) if is_joined_from(whole, apart, sum(present)) else []
