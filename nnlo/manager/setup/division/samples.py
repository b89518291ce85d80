"""Reads a batch for the trial, and its two parts as workers would get them: each collated by itself, and unequal.

The batch has as many samples as a worker's part, so that it needs the memory and the time of a step. A small model gets
twice as many, or 64 if that is more, up to a global batch. So the trial costs a few steps on any number of workers.
Each worker takes other samples, as far as the data allow it, and cuts them at another place.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import cached_property, partial
from itertools import pairwise
from typing import Any

import numpy as np
from torch import nn

from nnlo.data.base import DEFAULT_MICRO_BATCH, Arrays, check_batches, concatenate, split_batch
from nnlo.data.batches.kept_samples import is_empty
from nnlo.data.batches.stream_parts import PartCollation
from nnlo.data.buffer import map_arrays
from nnlo.data.cut import LEAST_PART, choose_probe_rows, cut_global_batch
from nnlo.data.datasets.layout import BatchLayout
from nnlo.data.datasets.micro_batches import has_rows
from nnlo.data.datasets.order_digest import fingerprint
from nnlo.data.datasets.reading import PartKeys, Reading, has_getitems
from nnlo.data.datasets.whole_collation import is_joined_from
from nnlo.data.datasets.wrappers import DatasetData, IterableData
from nnlo.data.loader import Batch, join_sides, make_batch, take_samples
from nnlo.data.plan import FileSource, TrainingDataPlan
from nnlo.io_errors import suppress_unless_io_error
from nnlo.manager.data_probe import has_sample_rows, repeat_rows
from nnlo.manager.setup.division.rare_rows import LEAST_BATCHES, MOST_SAMPLES, search_rare_rows
from nnlo.manager.setup.division.replay import UntestableError
from nnlo.manager.setup.probe import repeat_samples
from nnlo.runtime.rng import isolated_rng
from nnlo.tensors.named import parameter_dtype
from nnlo.tensors.placement import copy_samples
from nnlo.tensors.structure import count_samples, is_array, list_arrays, list_children
from nnlo.training.plan.job_plan import JobPlan

#: The number of workers that make a trial, side by side.
TRYING_WORKERS = 4
#: A model is small if its weights times the elements of the tried batch, which bounds a pass's work, are so few.
_SMALL_WORK = 1 << 26
#: A small model is tried on so many samples, unless two parts have more, or the global batch has fewer.
_SMALL_MODEL_SAMPLES = 64

#: So many collations of the same samples show whether `collate_fn` draws random numbers.
_COLLATIONS = 4

#: A batch of shuffled files is read in so many runs of rows. Each may cost the decoding of a chunk.
_RUNS = 8

#: Returns these rows of a batch.
_Reader = Callable[[slice], Batch]


def count_global_batch(job: JobPlan, data: TrainingDataPlan) -> int:
    """Return the number of samples in a full batch, before it is split among workers or into micro-batches."""
    return data.samples if job.data.is_full_batch else min(data.generated_size or job.data.batch_size, data.samples)


class TrialSamples:
    """The samples on which a `worker` makes its trial.

    During the training, they are the worker's present `part` in an `epoch`, unless the user's code has to collate them.
    With `needs_most`, the loss is known to fail on a worker's part. Only if it `looks_on` does `read_rare` search.

    Attributes:
        most: The most samples that a pass may get: those of a global batch, or of a micro-batch.
        least: The fewest that a trial can take.
    """

    def __init__(
        self,
        job: JobPlan,
        data: TrainingDataPlan,
        module: nn.Module,
        worker: int,
        part: Batch | None = None,
        epoch: int = 0,
        needs_most: bool = False,
        looks_on: bool = False,
    ) -> None:
        assert data.sample is not None
        self._job = job
        self._sample = data.sample
        self._first_batch = data.first_batch or data.sample
        self._first_samples = data.first_samples
        self._source = data.source
        self._module = module
        self._dtype = parameter_dtype(module)
        self._worker = worker
        self._epoch = epoch
        self._part = part if part and part.samples >= 2 * LEAST_PART and not self.collates_parts else None
        full = count_global_batch(job, data)
        cutter = job.loss.step.micro_batching
        most = cutter.most if cutter else DEFAULT_MICRO_BATCH if job.data.is_full_batch else full
        # A gather is tried on two parts with rows, of which `squeeze()` would leave none for a single sample.
        least = 2 * LEAST_PART if job.loss_rule.gathers else 1
        self.most = min(full, max(most, least))
        self.least = max(2, least)
        self._needs_most = needs_most
        self._looks_on = looks_on
        shares = job.config.ranks.first_shares(job.topology.workers) if job.splits_batches else (1,) * job.batch_parts
        parts = [rows.stop - rows.start for rows in cut_global_batch(full, shares, full, None)]
        self._least_part: int = min(filter(None, parts))
        self._step_size = max(self._least_part, len(range(full)[choose_probe_rows(full, shares)]))

    def list_sizes(self) -> list[int]:
        """Return the sizes of batches to try, each in case that the step cannot take the one before."""
        if self._part:
            return [max(2 * LEAST_PART, self._part.samples // 2) if self._job.amp else self._part.samples]
        size = self._step_size // 2 if self._job.amp else self._step_size  # the trial computes in full precision
        sizes = [min(self.most, max(size, self.least))]
        larger = min(self.most, max(2 * self._step_size, _SMALL_MODEL_SAMPLES))
        if self._needs_most:
            sizes.insert(0, self.most)
        elif self._estimate_work(larger) <= _SMALL_WORK:
            sizes.insert(0, larger)
        return [size for size in dict.fromkeys(sizes) if size > 1]

    def _estimate_work(self, size: int) -> float:
        """Return the number of the model's weights, times the number of elements in a batch of this `size`."""
        first = self._sample.to_batch(self._dtype)
        elements = max(1, sum(map(_count_elements, list_arrays([first.x, first.y]))) / first.samples)
        return size * elements * sum(map(nn.Parameter.numel, self._module.parameters()))

    def is_too_few(self, part: Batch) -> bool:
        """Return whether a part has a single sample, which no worker gets, and which many programs cannot take."""
        return part.samples < min(self._least_part, LEAST_PART)

    def read(self, size: int) -> tuple[Batch, Callable[[], list[Batch]]]:
        """Return a batch of up to `size` samples, and what reads its parts. Raises UntestableError if it has none."""
        if self.collates_parts:
            keys = self._choose_keys(size)
            whole = self._collate(keys)
            read: _Reader = partial(self._collate, keys)
            size = len(keys)
        else:
            whole = self._read_whole(size)
            if not self.can_cut(whole):
                raise UntestableError("the batch has no rows")
            read = partial(take_samples, whole, layout=self._make_layout())
            size = whole.samples
        if size < 2:
            raise UntestableError("the batch has a single sample")
        cut = self._choose_cut(size)
        if self.collates_parts and not self.can_cut(whole):
            cut = _find_telling_cut(whole, read, cut, size)
        return whole, lambda: [read(slice(0, cut)), read(slice(cut, size))]

    def read_rare(self, first: Batch, size: int) -> tuple[Batch, Callable[[], list[Batch]]] | None:
        """As `read`, which has given `first`, but only one part has samples with a rare label, mask or weight.

        All samples are of one batch that training could make. None if `first` varies enough, or no batch does.
        """
        if not self._looks_on or first.samples != size:
            return None
        turns = range(1, self._count_batches(size))
        cut = self._choose_cut(size)
        found = search_rare_rows(first, (self._read_whole(size, turn) for turn in turns), cut)
        if found is None or len(found[1]) != size:
            return None
        turn, order = found
        if self.has_own_collation:
            chosen = self._choose_keys(size, turn)
            keys = [chosen[row] for row in order]
            whole = self._collate(keys)
        elif has_sample_rows(whole := self._read_whole(size, turn)):
            whole = repeat_rows(whole, order)
        else:
            return None
        if self.collates_parts:
            read: _Reader = partial(self._collate, keys)
        else:
            read = partial(take_samples, whole, layout=self._make_layout())
        return whole, lambda: [read(slice(0, cut)), read(slice(cut, size))]

    def _count_batches(self, size: int) -> int:
        """Return the number of batches to search. A stream, or a file that is loaded whole, has only its first."""
        data = self._job.data
        most = max(LEAST_BATCHES, math.ceil(MOST_SAMPLES / size))
        if isinstance(data, DatasetData):
            return min(most, len(self._batches) if data.sampler else 1 + math.ceil(len(data.dataset) / size))
        source = self._source
        if self.has_own_collation or not source or source.data.whole_files:
            return 1
        return min(most, 4 * math.ceil(source.index.samples / size))  # runs of rows are drawn, and may repeat

    def cut_for_gather(self, batch: Batch) -> list[Batch]:
        """Return two slices of a collated batch if a gathered loss gets its micro-batches that way; else nothing."""
        job = self._job
        is_cut = job.loss_rule.gathers and job.loss.step.micro_batching and not job.config.ranks.fixed_micro_batches
        if not (is_cut and self.collates_parts and batch.samples > 1 and self.can_cut(batch)):
            return []
        cut = self._choose_cut(batch.samples)
        return [take_samples(batch, rows, self._make_layout()) for rows in (slice(cut), slice(cut, batch.samples))]

    @cached_property
    def collates_parts(self) -> bool:
        """Whether the user's code makes each part from its samples."""
        return self.has_own_collation and not self._job.collates_whole

    def can_cut(self, batch: Batch) -> bool:
        """Return whether a batch has a row for each sample."""
        return has_rows(join_sides(batch.x, batch.y), batch.samples, self._make_layout())

    def has_random_collation(self, size: int) -> bool:
        """Return whether `collate_fn` makes different batches of the same samples."""
        data = self._job.data
        if isinstance(data, DatasetData):
            batches = [batch for batch, _ in data.collate_parts(size, lambda count: [slice(count)] * _COLLATIONS)]
        else:
            keys = self._choose_keys(size)
            collated = (self._collate(keys, turn=seed) for seed in range(_COLLATIONS))
            batches = [(batch.x, batch.y) for batch in collated]
        return len({repr(fingerprint(batch)) for batch in batches}) > 1

    def chooses_samples(self, batch: Batch, size: int) -> bool:
        """Return whether the `collate_fn` that made `batch` keeps other samples than it keeps alone, or none alone.

        The parts of one batch may hide that, if they happen to have even sizes or the same outliers as the batch.
        """
        keys = self._choose_keys(size)
        kept = count_samples(join_sides(batch.x, batch.y))
        if not (1 < kept == batch.samples and self.can_cut(batch)):
            return False
        if kept == len(keys):  # one sample less shows whether batches are trimmed to a multiple of some number
            keys = keys[:-1]
            kept = self._count_kept(keys)
        singles = (self._count_kept(keys[row : row + 1]) for row in range(len(keys)))
        if kept == len(keys):  # an ordinary collate_fn ends this with its first sample
            return not any(singles)
        alone = list(singles)
        return max(alone) <= 1 and not 0 < kept == sum(alone)  # several rows of one sample are no count of samples

    def _count_kept(self, keys: Any) -> int:
        """Return the rows that `collate_fn` makes of these samples; 0 if it fails."""
        with suppress_unless_io_error("--train-data"):
            batch = self._collate(keys)
            sides = join_sides(batch.x, batch.y)
            return 0 if is_empty(sides) else count_samples(sides)
        return 0

    @property
    def has_own_collation(self) -> bool:
        """Whether the user's code makes the batches from single samples."""
        data = self._job.data
        if isinstance(data, DatasetData):
            return data.takes_batches or not data.stacks_samples
        return bool(self._first_samples)

    def _make_layout(self) -> BatchLayout:
        data = self._job.data
        is_of_user = data.makes_batches or isinstance(data, DatasetData)
        return BatchLayout(stacks=data.stacks_samples or not is_of_user)

    def _choose_cut(self, size: int) -> int:
        """Return the size of the first part. It has no divisor in common with `size`, so that no pattern fits both."""
        least = self._least_part if size == self.most else max(LEAST_PART, size // 3)
        least = min(least, self._least_part, size // 2)
        cuts = [cut for cut in range(least, size - least + 1) if math.gcd(cut, size) == 1] or [least]
        return cuts[self._worker % len(cuts)]

    @cached_property
    def _batches(self) -> Sequence[Any]:
        """The keys of each batch, if a batch sampler makes them."""
        assert isinstance(self._job.data, DatasetData) and self._job.data.sampler
        return self._job.data.sampler.batches(self._epoch)

    def _choose_keys(self, size: int, turn: int = 0) -> Any:
        data = self._job.data
        if not isinstance(data, DatasetData):
            keys = np.roll(np.arange(len(self._first_samples)), -self._worker * size)[:size]
            # A stream gives only one batch. With its long samples first, the parts are padded differently.
            return sorted(keys, key=lambda key: -_count_elements(self._first_samples[key]))
        if data.sampler:
            step = max(1, len(self._batches) * size // MOST_SAMPLES)  # the batches may be sorted
            return self._batches[(self._worker + turn * step) % len(self._batches)][:size]
        count = len(data.dataset)
        choose = partial(np.random.default_rng(self._worker).choice, count, replace=False)
        if turn:
            return np.roll(choose(min(count, size * self._count_batches(size))), -size * (turn - 1))[:size]
        return choose(min(size, count))

    def _collate(self, keys: Any, rows: slice | None = None, turn: int = 0) -> Batch:
        """Read a batch, or these rows of it, by the user's code. A sample gets the same random numbers in any part."""
        part = rows or slice(0, len(keys))
        data = self._job.data
        seed = self._worker + TRYING_WORKERS * turn
        if isinstance(data, DatasetData):
            reading = Reading(True, True, data.takes_batches, has_getitems(data.dataset))
            collations = data.read_batch(PartKeys(keys, part, reading, seed), 0)
        else:
            assert isinstance(data, IterableData)
            collation = PartCollation(lambda _: part, Reading(True, True, False, True), seed)
            collations = collation(data.collate_fn, copy_samples([self._first_samples[key] for key in keys])).collated
        if not collations.batches:
            raise UntestableError("the dataset has none of these samples")
        [kept] = collations.rows
        is_dataset = isinstance(data, DatasetData)
        x, y = split_batch(collations.batches[0]) if is_dataset else next(check_batches(data, collations.batches))
        return make_batch(data, x, y, self._dtype, kept.stop - kept.start)

    def _read_whole(self, size: int, turn: int = 0) -> Batch:
        data = self._job.data
        if (part := self._part) and size <= part.samples:
            return take_samples(part, slice(size), self._make_layout()) if size < part.samples else part
        if self.has_own_collation:
            return self._collate(self._choose_keys(size, turn))
        if isinstance(data, DatasetData):
            keys = self._choose_keys(size, turn)
            return make_batch(data, *split_batch(data.read_batch(keys, self._worker)), self._dtype, len(keys))
        if (source := self._source) and not source.data.whole_files:
            with isolated_rng(0):
                x, y = self._draw_rows(source, min(size, source.index.samples), turn)
            return replace(self._sample, x=x, y=y).to_batch(self._dtype)
        # The samples at hand have to do, since a whole file is slow to load, and a stream may change if it is read.
        batch = (repeat_samples(self._first_batch, self._module, size) or self._first_batch).to_batch(self._dtype)
        is_too_long = batch.samples > size and self.can_cut(batch)
        return take_samples(batch, slice(size), self._make_layout()) if is_too_long else batch

    def _draw_rows(self, source: FileSource, size: int, turn: int) -> tuple[Arrays, Arrays]:
        """Read rows that training could put into one batch. The first rows of a sorted file may all be alike."""
        index = source.index
        random = np.random.default_rng([self._worker + TRYING_WORKERS * turn, self._epoch])
        if self._job.config.keeps_order:
            start = size * int(random.integers(index.samples // size))
            return index.read(source.data, start, start + size)
        count = min(_RUNS, size)
        borders = [(size * run // count, (index.samples - size) * run // count) for run in range(count + 1)]
        runs = []
        for (taken, skipped), (next_taken, next_skipped) in pairwise(borders):
            gap = int(random.integers(skipped, next_skipped, endpoint=True))
            runs.append(index.read(source.data, gap + taken, gap + next_taken))
        order = random.permutation(size)
        x, y = (map_arrays(concatenate(side), lambda array: array[order]) for side in zip(*runs, strict=True))
        return x, y


def _find_telling_cut(whole: Batch, read: _Reader, usual: int, size: int) -> int:
    """Return a cut near the `usual` one whose parts do not add up to the batch's shapes, or else the usual one.

    A `collate_fn` that chooses among its samples, as by keeping the better half, may choose alike in equal parts.
    """
    for cut in range(usual, max(LEAST_PART, usual - 2) - 1, -1):
        with suppress_unless_io_error("--train-data"):
            batch, *parts = ((one.x, one.y) for one in (whole, read(slice(0, cut)), read(slice(cut, size))))
            if not is_joined_from(batch, parts, 1):
                return cut
    return usual


def _count_elements(sample: Any) -> int:
    """Return the numbers and characters in a sample of any structure."""
    if is_array(sample):
        return math.prod(sample.shape)
    if isinstance(sample, str | bytes):
        return len(sample)
    return sum(map(_count_elements, list_children(sample) or ())) or 1
