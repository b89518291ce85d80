"""Reads and collates the samples of a map-style dataset micro-batch by micro-batch."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
from torch.utils.data import Subset

from nnlo.data.datasets.collate import Collate
from nnlo.data.datasets.layout import BatchLayout
from nnlo.data.datasets.micro_batches import CollatedMicroBatches, cut_micro_batches
from nnlo.data.loader import mix_seed
from nnlo.errors import OptionsError
from nnlo.io_errors import suppress_unless_io_error
from nnlo.observer import PartKeys
from nnlo.runtime.rng import RngState, isolated_rng
from nnlo.tensors.placement import deep_copy
from nnlo.tensors.structure import list_non_tensors


class Collations(NamedTuple):
    """A batch for a custom loop, and its micro-batches. A DataLoader pins the tensors in a named tuple."""

    whole: Any
    micro_batches: list[Any]


@dataclass(frozen=True)
class MicroBatchReading:
    """How the batches of a dataset are read.

    Attributes:
        size: The most samples in a micro-batch.
        is_seeded: Whether each sample and each call of `collate_fn` has a seed of its own.
        collates_apart: Whether `collate_fn` gets the micro-batches, and not the batch.
        takes_batches: Whether the dataset is indexed with all keys of a batch at once, as for `batch_size=None`.
        has_getitems: Whether the dataset reads several samples in one call, and so gets a seed for each micro-batch.
        keeps_whole: Whether `collate_fn` gets the batch as well, as a custom loop needs it.
    """

    size: int
    is_seeded: bool
    collates_apart: bool
    takes_batches: bool
    has_getitems: bool
    keeps_whole: bool = False


def has_getitems(dataset: Any) -> bool:
    """Whether a dataset has a `__getitems__`, other than that of a `Subset`, which only passes the keys on."""
    while getattr(type(dataset), "__getitems__", None) is Subset.__getitems__:
        dataset = dataset.dataset
    return bool(getattr(dataset, "__getitems__", None))


class MicroBatchKeys(PartKeys):
    """The keys of the rows from `first_row` on of a global batch, whose random draws follow from `seed`.

    Attributes:
        cut: The places of each micro-batch's keys in this list.
    """

    def __init__(self, keys: Any, reading: MicroBatchReading, seed: int, first_row: int) -> None:
        super().__init__(keys.tolist() if isinstance(keys, np.ndarray) else keys)
        self.cut = cut_micro_batches(len(self), reading.size)
        self._reading = reading
        self._seed = seed
        self._first_row = first_row

    def read(self, get_samples: Callable[[Any], Any], collate: Collate) -> Any:
        """The batch; if several micro-batches are collated apart, `CollatedMicroBatches` or `Collations`."""
        reading = self._reading
        cut = self.cut
        with isolated_rng(self._seed) if reading.is_seeded else nullcontext():
            groups = [self._read_samples(get_samples, rows) for rows in cut]
            if len(cut) == 1:
                return self._collate(collate, groups[0], cut[0])
            if not reading.collates_apart:
                return collate(self._join(groups, get_samples))
            whole = collate(deep_copy(self._join(groups, get_samples))) if reading.keeps_whole else None
            batches = [self._collate(collate, samples, rows) for samples, rows in zip(groups, cut, strict=True)]
        return Collations(whole, batches) if reading.keeps_whole else CollatedMicroBatches(batches)

    def _read_samples(self, get_samples: Callable[[Any], Any], rows: slice) -> Any:
        reading = self._reading
        if not reading.is_seeded:
            return get_samples(self[rows])
        if reading.takes_batches or reading.has_getitems:
            RngState.seed(self._seed + self._first_row + rows.start)
            return get_samples(self[rows])
        samples = []
        for row, key in enumerate(self[rows], self._first_row + rows.start):
            RngState.seed(self._seed + row)
            samples += get_samples([key])
        return samples

    def _collate(self, collate: Collate, samples: Any, rows: slice) -> Any:
        if self._reading.is_seeded:
            RngState.seed(mix_seed(self._seed, self._first_row + rows.start))
        return collate(samples)

    def _join(self, groups: list[Any], get_samples: Callable[[Any], Any]) -> Any:
        """The samples of all micro-batches. They are read again if the dataset has collated them itself."""
        sizes = [len(samples) if type(samples) is list else None for samples in groups]
        if self._reading.takes_batches or sizes != [rows.stop - rows.start for rows in self.cut]:
            return get_samples(list(self))
        return [sample for samples in groups for sample in samples]


def has_rows(batch: Any, samples: int, layout: BatchLayout) -> bool:
    """Whether the layout can cut a batch of so many samples."""
    try:
        layout.take(batch, slice(1), samples)
    except OptionsError:
        return False
    return samples < 2 or bool(layout.lengths)


def _has_closed_object(batch: Any, samples: int, layout: BatchLayout) -> bool:
    """Whether all parts would share an object that the layout cannot look into, and that may hold samples."""
    first, second = (list_non_tensors(layout.take(batch, slice(row, row + 1), samples)) for row in (0, 1))
    return any(one is other and hasattr(one, "__dict__") for one, other in zip(first, second, strict=False))


def can_cut_batches(batch: Any, samples: int, collate_first: Callable[[int], Any]) -> bool:
    """Whether batches like this one have a row for each sample.

    Another axis may have that length by chance, so a shorter batch is tried too, which `collate_first` makes of so many
    of the first samples. Code that counts on the size of a batch fails at that, and keeps its batches whole.
    """
    layout = BatchLayout(warns=False)
    if not has_rows(batch, samples, layout) or _has_closed_object(batch, samples, layout):
        return False
    with suppress_unless_io_error("collating a batch"):
        return has_rows(collate_first(samples - 1), samples - 1, layout)
    return True
