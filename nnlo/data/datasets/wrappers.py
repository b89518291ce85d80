"""`Data` for torch's datasets and for arrays."""

from __future__ import annotations

import copy
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import DataLoader, Subset, TensorDataset, default_collate

from nnlo.data.arrays.dataset import ArrayDataset, list_leaves
from nnlo.data.arrays.masks import fill_masked_batch
from nnlo.data.arrays.rows import Rows, is_column, take_rows
from nnlo.data.base import Arrays, Data, Span, concatenate, is_pair, name_generator, split_batch
from nnlo.data.batches.kept_samples import SampleCounter
from nnlo.data.batches.stream_parts import PartCollation, StreamPart
from nnlo.data.buffer import map_arrays
from nnlo.data.datasets.collate import choose_collate, copy_batch, is_marking
from nnlo.data.datasets.lengths import find_length
from nnlo.data.datasets.order_digest import fingerprint, spread_evenly, to_numpy
from nnlo.data.datasets.processes import LoaderProcesses
from nnlo.data.datasets.reading import Collations, PartKeys
from nnlo.data.datasets.samplers import SampledEpochs
from nnlo.data.datasets.template import EpochStart
from nnlo.data.loader import iterate_isolated
from nnlo.errors import DataError, FileSystemError
from nnlo.io_errors import report_io_error
from nnlo.runtime.rng import isolated_rng
from nnlo.runtime.worker_info import WorkerContext, WorkerInfo, get_worker_info
from nnlo.tensors.placement import copy_samples
from nnlo.tensors.structure import map_leaves
from nnlo.torch_compat import set_worker_info

#: The number of samples by which the datasets of two ranks are compared.
_COMPARED_SAMPLES = 16
_STREAM_KEYS = count()


def set_dataset_epoch(dataset: Any, epoch: int) -> None:
    """Call `set_epoch` of a dataset; if it has none, of those that it wraps, as a Subset or a ConcatDataset does."""
    for part in list_epoch_datasets(dataset):
        part.set_epoch(epoch)


def list_epoch_datasets(dataset: Any) -> list[Any]:
    """The datasets whose `set_epoch` is called by `set_dataset_epoch`."""
    if hasattr(dataset, "set_epoch"):
        return [dataset]
    parts = getattr(dataset, "datasets", None)
    if isinstance(parts, dict):
        parts = list(parts.values())
    if not isinstance(parts, (list, tuple)):
        parts = [getattr(dataset, "dataset", None)]
    wrapped = [part for part in parts if part is not None and part is not dataset]
    return [found for part in wrapped for found in list_epoch_datasets(part)]


@dataclass
class _Reader:
    """What reads a dataset, in this process or as a copy in a loader process."""

    dataset: Any
    epoch: int | None = field(default=None, init=False)
    is_in_process: bool = field(default=False, init=False)

    def set_epoch(self, epoch: int | None) -> None:
        """Tell the dataset the epoch, unless it is None or the dataset has it."""
        if epoch is not None and epoch != self.epoch:
            self.epoch = epoch
            set_dataset_epoch(self.dataset, epoch)


@dataclass
class _MapReader(_Reader):
    """Makes batches of a map-style dataset: arrays by indexing, others sample by sample, as a DataLoader does.

    Attributes:
        takes_batches: Whether the dataset is indexed with all keys of a batch at once, as for `batch_size=None`.
    """

    collate_fn: Callable[[Any], Any]
    takes_batches: bool = False
    has_position = False

    def __post_init__(self) -> None:
        self.io_error: FileSystemError | None = None
        self.subset_rows: Rows | None = None
        base = self.dataset
        while type(base) is Subset:
            indices = to_numpy(base.indices)
            self.subset_rows = indices if self.subset_rows is None else indices[self.subset_rows]
            base = base.dataset
        self.arrays = base.arrays if isinstance(base, ArrayDataset) else None
        if type(base) is TensorDataset:
            self.arrays = list(base.tensors)
            if self.subset_rows is not None:
                self.subset_rows = self.subset_rows.astype(np.int64) % max(1, len(base))
        self.indexes_arrays = self.arrays is not None and self.collate_fn is default_collate
        self._stacks_samples = self.collate_fn is default_collate
        self.collate_fn = choose_collate(self.collate_fn)
        self._counter = SampleCounter()

    def set_epoch(self, epoch: int | None) -> None:
        """Raises DataError if that changes the length of the dataset, by which the batches were planned."""
        if epoch is None or self.epoch in (None, epoch):
            super().set_epoch(epoch)
            return
        length = find_length(self.dataset)
        super().set_epoch(epoch)
        if find_length(self.dataset) != length:
            fault = f"set_epoch({epoch}) has changed the length of the {type(self.dataset).__name__}"
            raise DataError(f"{fault}: keep all samples in it, and choose among them with a sampler")

    def read(self, rows: Any, seed: int | None, epoch: int | None = None) -> Any:
        with self._reading():
            return self._read(rows, seed, epoch)

    @contextmanager
    def _reading(self) -> Iterator[None]:
        """Raises FileSystemError from the first I/O error on, since that may hit a batch that is never taken."""
        if self.io_error:
            raise self.io_error
        try:
            with report_io_error(f"reading a batch of {type(self.dataset).__name__}"):
                yield
        except FileSystemError as error:
            self.io_error = error
            raise

    def _read(self, rows: Any, seed: int | None, epoch: int | None) -> Any:
        if self.indexes_arrays:
            rows = np.asarray(rows if self.subset_rows is None else self.subset_rows[rows], dtype=np.int64)
            return map_leaves(self.arrays, is_column, partial(take_rows, rows=rows))
        with nullcontext() if seed is None else isolated_rng(seed, for_data=True):
            self.set_epoch(epoch)
            if isinstance(rows, PartKeys):
                collate = partial(self._collate, is_only_batch=not rows.reading.size)
                return rows.read(self.dataset, self._get_samples, collate, self._counter)
            return self._collate(self._get_samples(rows), is_only_batch=True)

    def _collate(self, samples: Any, is_only_batch: bool = False) -> Any:
        """A batch that no later one overwrites. The only batch of a loader process's answer is copied as it is sent."""
        batch = self.collate_fn(samples)
        return batch if self._stacks_samples or (is_only_batch and self.is_in_process) else copy_batch(batch)

    def read_for(self, info: WorkerInfo | None, rows: Any, seed: int) -> Any:
        """`read` in a loader process, for the training of the worker that `info` describes, or for an evaluation."""
        with WorkerContext(lambda: info or WorkerInfo()):
            return self.read(rows, seed, info.epoch if info else None)

    def take_fingerprints(self, batches: list[Any]) -> list[list[float]]:
        """The `fingerprint` of the samples of each batch, which are read under one seed and not collated."""
        with self._reading(), isolated_rng(0, as_stored=True), WorkerContext(WorkerInfo):
            if self.indexes_arrays:
                return [fingerprint(self._read(rows, None, None)) for rows in batches]
            if self.subset_rows is None or self.takes_batches:
                return [fingerprint(self._get_samples(rows)) for rows in batches]
            return [fingerprint([self.subset_rows[rows], self._get_samples(rows)]) for rows in batches]

    def collate_parts(self, rows: Any, parts: Sequence[slice]) -> list[Any]:
        """A batch for each of the `parts` of these samples. The samples are read once."""
        with self._reading(), WorkerContext(WorkerInfo), isolated_rng(0):
            samples = self._get_samples(rows)
            if type(samples) is list:  # each part has to keep its size, so another sample stands for a missing one
                present = next((sample for sample in samples if sample is not None), None)
                samples = [copy_samples(present) if sample is None else sample for sample in samples]
            return [self._collate(copy_samples(samples[part])) for part in parts]

    def _get_samples(self, rows: Any) -> Any:
        keys = rows.tolist() if isinstance(rows, np.ndarray) else rows
        if self.takes_batches:
            return self.dataset[keys]
        get_items = getattr(self.dataset, "__getitems__", None)
        return get_items(keys) if get_items else [self.dataset[key] for key in keys]


def has_lists_of_fields(data: Data) -> bool:
    """Whether a list of arrays in a batch is known to hold fields, since no code of the user's has made it."""
    return data.stacks_samples or not (isinstance(data, DatasetData) or data.makes_batches)


class DatasetData(Data):
    """A map-style dataset, whose order nnlo or a sampler decides. To splits and folds it is a list of one file.

    Args:
        dataset: Has `__len__` and `__getitem__`, or is an `ArrayDataset`.
        loader: The DataLoader whose `collate_fn`, `num_workers` and `worker_init_fn` to use, if there is one.
        shuffles: Whether each epoch has a random order; otherwise it has that of the dataset.
        sampler: Chooses the samples of each batch, in place of `shuffles` and `drop_last`.
    """

    #: Whether `dataset` is a Subset that stands for the sampler of the user's DataLoader.
    is_loaders_subset = False
    #: As `drop_last`, but an evaluation keeps all samples.
    drops_last_in_training = False
    #: Gives this worker's loader processes their seeds.
    process_seed = 0

    def __init__(
        self,
        dataset: Any,
        batch_size: int,
        loader: DataLoader[Any] | None = None,
        shuffles: bool = True,
        drop_last: bool = False,
        sampler: SampledEpochs | None = None,
    ) -> None:
        super().__init__(batch_size)
        self.dataset = dataset
        self.loader = loader
        self.shuffles = shuffles
        self.drop_last = drop_last
        self.sampler = sampler
        #: The samples at which blocks begin, which are taken in order and shuffled only within.
        self.block_starts: Rows = np.empty(0, dtype=np.int64)
        #: Whether a single sample that is left over joins the batch before it, as with files.
        self.joins_single_sample = loader is None
        collate_fn = default_collate if loader is None else loader.collate_fn
        self.stacks_samples = collate_fn is default_collate
        self.takes_batches = loader is not None and loader.batch_sampler is None
        self._reader = _MapReader(dataset, collate_fn, self.takes_batches)
        self.collate_fn = self._reader.collate_fn
        #: Whether batches are cut from arrays, so that no code of the user's runs.
        self.indexes_arrays = self._reader.indexes_arrays
        self.subset_rows = self._reader.subset_rows
        self.keeps_types = all(isinstance(array, Tensor) for array in list_leaves(self._reader.arrays))
        self.marks_numpy_floats = is_marking(self._reader.collate_fn) and not self.indexes_arrays
        self.processes = LoaderProcesses(self._reader, None if self.indexes_arrays else loader)

    @property
    def makes_batches(self) -> bool:
        return False

    @property
    def whole_files(self) -> bool:
        return False

    def set_epoch(self, epoch: int) -> None:
        """Tell the dataset of this process the epoch, if it has a `set_epoch`."""
        self._reader.set_epoch(epoch)

    def read_batch(self, rows: Any, seed: int | None = None, epoch: int | None = None) -> Any:
        """The batch of these samples, which are numbers or a sampler's keys.

        With a seed, its random draws depend on that alone, and disturb no others. `epoch` is for `set_epoch`.
        """
        if self.processes.count:
            return self.finish_batch(self.processes.submit_trial("read_for", None, rows, seed or 0).result(), rows)
        return self.finish_batch(self._reader.read(rows, seed, epoch), rows)

    def finish_batch(self, batch: Any, rows: Any) -> Any:
        """The chosen parts of a batch that has been read, without masks and with any weights of its samples."""
        if isinstance(batch, Collations):
            keys = [rows[part] for part in batch.rows]
            batches = list(map(self.finish_batch, batch.batches, keys))
            return batch._replace(batches=batches, fallback=list(map(self.finish_batch, batch.fallback, keys)))
        if not isinstance(self.dataset, ArrayDataset):
            batch = self.sample_keys.select(batch) if self.sample_keys else batch
        elif not self.keeps_types:
            batch = fill_masked_batch(batch, self.ignore_label)
        return self.weight_source.attach(batch, rows) if self.weight_source else batch

    def generate_data(self) -> Iterator[Any]:
        """Yield the batches of all samples, in the order of the dataset, or those of a sampler's first epoch."""
        if self.sampler:
            return (self.read_batch(rows, k) for k, rows in enumerate(self.sampler.batches(0)))
        return self._read_in_batches(np.arange(len(self.dataset)))

    def _read_in_batches(self, rows: Rows) -> Iterator[Any]:
        for start in range(0, len(rows), self.batch_size):
            yield self.read_batch(rows[start : start + self.batch_size], start)

    def read_spans(self, file: str, spans: Sequence[Span]) -> tuple[Arrays, Arrays]:
        return concatenate(list(self._read_side(spans, 0))), self.read_labels(file, spans)

    def read_labels(self, file: str, spans: Sequence[Span]) -> Arrays:
        return concatenate(list(self._read_side(spans, 1)))

    def _read_side(self, spans: Sequence[Span], side: int) -> Iterator[Arrays]:
        for batch in self._read_in_batches(rows_of(spans)):
            if not is_pair(batch):
                options = "--fold-by stratified, --classes and a --data-split by classes"
                raise DataError(
                    f"{options} need labels, and the dataset's batches are not pairs (x, y): drop them, "
                    "or give --features-name and --labels-name"
                )
            yield map_arrays(split_batch(batch)[side], to_numpy)

    def count_epoch_samples(self) -> int:
        """The number of samples in the dataset, or in a sampler's first epoch."""
        return self.sampler.count_samples_before(1) if self.sampler else len(self.dataset)

    def take_fingerprints(self) -> list[list[float]]:
        """The `fingerprint` of a few samples from all over the dataset, to compare ranks by."""
        if self.sampler:
            batches = self.sampler.batches(0)
            chosen = [batches[k][:1] for k in spread_evenly(len(batches), _COMPARED_SAMPLES)]
        else:
            chosen = list(spread_evenly(len(self.dataset), _COMPARED_SAMPLES)[:, None])
        if self.processes.count:
            return list(self.processes.submit_trial("take_fingerprints", chosen).result())
        return self._reader.take_fingerprints(chosen)

    def collate_parts(self, most: int, cut: Callable[[int], list[slice]]) -> list[tuple[Any, int]]:
        """The batch and the size of each part that `cut` makes of up to `most` samples, by a user's `collate_fn`."""
        rows = self.sampler.batches(0)[0][:most] if self.sampler else spread_evenly(len(self.dataset), most)
        if self.indexes_arrays or is_marking(self.collate_fn) or self.takes_batches or len(rows) < 2:
            return []
        parts = cut(len(rows))
        if self.processes.count:
            batches = self.processes.submit_trial("collate_parts", rows, parts).result()
        else:
            batches = self._reader.collate_parts(rows, parts)
        return [(self.finish_batch(one, rows[part]), len(rows[part])) for one, part in zip(batches, parts, strict=True)]

    def close_files(self) -> None:
        self.processes.close()
        self._reader.epoch = None
        self._reader.io_error = None
        if self.sampler:
            self.sampler.reset()


def rows_of(spans: Sequence[Span]) -> Rows:
    """The numbers in these spans, in order."""
    return np.concatenate([np.arange(start, stop, dtype=np.int64) for start, stop in spans])


@dataclass
class _StreamReader(_Reader):
    """Goes through a DataLoader that has no processes; in a loader process, several passes may be under way."""

    loader: DataLoader[Any]
    streams: dict[int, Iterator[Any]] = field(default_factory=dict)
    has_position = True

    def read(
        self,
        key: int,
        number: int,
        processes: int,
        seed: int,
        epoch: int | None,
        info: WorkerInfo | None,
        collation: PartCollation | None,
    ) -> Any:
        """The next batch of the pass `key`, or a `collation` of its samples, in a list that is empty at its end."""
        set_worker_info(self.dataset, number, processes, seed + number)
        if key not in self.streams:
            self.set_epoch(epoch)
            loader = _without_collation(self.loader) if collation else self.loader
            self.streams[key] = iterate_isolated(loader, seed + number)
        with WorkerContext(lambda: info):
            for batch in self.streams[key]:
                return [collation(partial(_collate_copy, self.loader.collate_fn), batch) if collation else batch]
        del self.streams[key]
        return []


def _collate_copy(collate_fn: Callable[[Any], Any], samples: Any) -> Any:
    return copy_batch(collate_fn(samples))


def _without_collation(loader: DataLoader[Any]) -> DataLoader[Any]:
    """A copy of the loader that yields the list of each batch's samples."""
    twin = copy.copy(loader)
    twin.collate_fn = list
    return twin


def fork_templates(*sets: Data) -> None:
    """Call this before torch.distributed starts: a fork could inherit a lock that one of its threads holds."""
    for data in sets:
        if isinstance(data, (DatasetData, IterableData)):
            data.processes.start_template()


class IterableData(Data):
    """An IterableDataset, which workers share as they share the batches of a generator.

    Args:
        loader: Has the dataset, and says how to make batches of it.
        batch_size: As for `Data`; it does not apply if the loader has none.
    """

    keeps_types = True

    def __init__(self, loader: DataLoader[Any], batch_size: int) -> None:
        super().__init__(batch_size)
        self.shards_itself = getattr(loader.dataset, "shards_itself", False)
        size = None if loader.batch_size is None else batch_size
        self.collate_fn = collate_fn = choose_collate(loader.collate_fn)
        self.stacks_samples = loader.collate_fn is default_collate
        self.marks_numpy_floats = is_marking(collate_fn)
        self._loader = DataLoader(loader.dataset, size, collate_fn=collate_fn, drop_last=loader.drop_last)
        self._reader = _StreamReader(loader.dataset, self._loader)
        self.processes = LoaderProcesses(self._reader, loader)
        self._epoch: int | None = None

    @property
    def stream(self) -> Any:
        """The IterableDataset."""
        return self._loader.dataset

    @property
    def has_own_collation(self) -> bool:
        """Whether the user's `collate_fn` makes the batches from single samples."""
        return self._loader.batch_size is not None and not self.stacks_samples

    @property
    def can_change_batch_size(self) -> bool:
        """Whether this process makes the batches from single samples."""
        return self._loader.batch_size is not None and not self.processes.count

    def with_batch_size(self, size: int) -> IterableData:
        """A copy that makes batches of another size; see `can_change_batch_size`."""
        loader = self._loader
        clone = copy.copy(self)
        clone.batch_size = size
        clone._loader = DataLoader(
            loader.dataset, size, collate_fn=self.collate_fn, drop_last=loader.drop_last, generator=loader.generator
        )
        return clone

    def with_own_generator(self) -> IterableData:
        """A copy whose DataLoader does not draw from torch's global generator at the start of each pass."""
        clone = copy.copy(self)
        clone._loader = copy.copy(self._loader)
        clone._loader.generator = torch.Generator(device="cpu")
        return clone

    def set_epoch(self, epoch: int) -> None:
        """Tell the dataset this epoch, if it has a `set_epoch`: now, and in the following passes."""
        self._epoch = epoch
        self._reader.set_epoch(epoch)

    def generate_data(self) -> Iterator[Any]:
        """Yield the batches of one pass; those of loader processes in turn, as a DataLoader does."""
        return self._generate(None)

    def generate_parts(self, plan_collation: Callable[[int], PartCollation]) -> Iterator[StreamPart]:
        """Yield a part of each batch of one pass. `plan_collation` gets the number of each request for a batch."""
        with report_io_error(name_generator(self)):
            yield from self._generate(map(plan_collation, count()))

    def _generate(self, collations: Iterator[PartCollation] | None) -> Iterator[Any]:
        total = self.processes.count
        if not total:
            self._reader.set_epoch(self._epoch)
            for batch in _without_collation(self._loader) if collations else self._loader:
                if collations:
                    yield next(collations)(partial(_collate_copy, self.collate_fn), batch)
                else:
                    yield batch if self.stacks_samples else copy_batch(batch)
                self._reader.set_epoch(self._epoch)  # the workers of one process share the dataset
            return
        key = next(_STREAM_KEYS)
        seed = int(torch.randint(1 << 62, (), device="cpu"))
        start = None if self._epoch is None else EpochStart(self._epoch, seed, get_worker_info())
        processes = self.processes.begin_pass(self.processes.seed, start)

        def request(number: int) -> tuple[int, Any]:
            collation = next(collations) if collations else None
            return number, processes.submit(
                number, "read", key, number, total, seed, self._epoch, get_worker_info(), collation
            )

        pending = deque(map(request, range(total)))
        while pending:
            number, future = pending.popleft()
            for batch in future.result():
                pending.append(request(number))
                yield batch

    def close_files(self) -> None:
        self.processes.close()
        self._reader.epoch = None
