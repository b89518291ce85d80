"""`Data` for torch's datasets and for arrays in memory."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import count
from typing import Any, TypeAlias

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.utils.data import DataLoader, Subset, TensorDataset, default_collate

from nnlo.data.base import Arrays, Data, Span, concatenate, is_pair, split_batch
from nnlo.data.buffer import map_arrays
from nnlo.data.datasets.processes import LoaderProcesses, set_worker_info
from nnlo.data.loader import iterate_isolated
from nnlo.errors import DataError
from nnlo.runtime.rng import isolated_rng
from nnlo.tensors.structure import is_array, list_arrays, map_leaves

#: Numbers of samples in a dataset, shape (n,).
Rows: TypeAlias = NDArray[np.int64]
#: The numbers of each array by which the datasets of two ranks are compared.
_COMPARED_NUMBERS = 32
_STREAM_KEYS = count()


class ArrayDataset:
    """Arrays of one length in any structure, which a batch of them has too."""

    def __init__(self, arrays: Any) -> None:
        self.arrays = arrays

    def __len__(self) -> int:
        return len(list_arrays(self.arrays)[0])


@dataclass
class _MapReader:
    """Makes batches of a map-style dataset: arrays by indexing, others sample by sample, as a DataLoader does."""

    dataset: Any
    collate_fn: Callable[[Any], Any]

    def __post_init__(self) -> None:
        self.subset_rows: Rows | None = None
        base = self.dataset
        while type(base) is Subset:
            indices = np.asarray(base.indices)
            self.subset_rows = indices if self.subset_rows is None else indices[self.subset_rows]
            base = base.dataset
        self.arrays = base.arrays if isinstance(base, ArrayDataset) else None
        if type(base) is TensorDataset:
            self.arrays = list(base.tensors)
            if self.subset_rows is not None:
                self.subset_rows = self.subset_rows.astype(np.int64) % max(1, len(base))
        self.indexes_arrays = self.arrays is not None and self.collate_fn is default_collate

    def read(self, rows: Rows, seed: int | None) -> Any:
        if self.indexes_arrays:
            rows = rows if self.subset_rows is None else self.subset_rows[rows]
            index = torch.from_numpy(rows)
            return map_leaves(
                self.arrays, is_array, lambda a: a.index_select(0, index) if isinstance(a, Tensor) else a[rows]
            )
        if seed is None:
            return self._collate(rows.tolist())
        with isolated_rng(seed):
            return self._collate(rows.tolist())

    def _collate(self, rows: list[int]) -> Any:
        get_items = getattr(self.dataset, "__getitems__", None)
        return self.collate_fn(get_items(rows) if get_items else [self.dataset[row] for row in rows])


class DatasetData(Data):
    """A map-style dataset, whose order nnlo owns. To splits and folds it is a list of one file.

    Args:
        dataset: Has `__len__` and `__getitem__`, or is an `ArrayDataset`.
        batch_size: As for `Data`.
        loader: The DataLoader whose `collate_fn`, `num_workers` and `worker_init_fn` to use, if there is one.
        shuffles: Whether each epoch has a random order; otherwise it has that of the dataset.
        drop_last: Whether a last batch that is not full is left out.
    """

    def __init__(
        self,
        dataset: Any,
        batch_size: int,
        loader: DataLoader[Any] | None = None,
        shuffles: bool = True,
        drop_last: bool = False,
    ) -> None:
        super().__init__(batch_size)
        self.dataset = dataset
        self.shuffles = shuffles
        self.drop_last = drop_last
        #: The samples at which blocks begin, which are taken in order and shuffled only within.
        self.block_starts: Rows = np.empty(0, dtype=np.int64)
        #: Whether a single sample that is left over joins the batch before it, as with files.
        self.joins_single_sample = loader is None
        self._reader = _MapReader(dataset, default_collate if loader is None else loader.collate_fn)
        #: Whether batches are cut from arrays, so that no code of the user's runs.
        self.indexes_arrays = self._reader.indexes_arrays
        self.keeps_types = all(isinstance(array, Tensor) for array in list_arrays(self._reader.arrays))
        self.processes = _make_processes(self._reader, None if self.indexes_arrays else loader)

    @property
    def makes_batches(self) -> bool:
        return False

    @property
    def whole_files(self) -> bool:
        return False

    def read_batch(self, rows: Rows, seed: int | None = None) -> Any:
        """The batch of these samples. With a seed, its random draws depend on that alone, and disturb no others."""
        if self.processes.count:
            return self.processes.submit(0, "read", rows, seed or 0).result()
        return self._reader.read(rows, seed)

    def generate_data(self) -> Iterator[Any]:
        """Yield the batches of all samples, in the order of the dataset."""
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
                options = "--classes, class weights and a --data-split by classes"
                raise DataError(f"{options} need labels, and the dataset's batches are no pairs (x, y): drop them")
            yield map_arrays(split_batch(batch)[side], np.asarray)

    def summarize(self) -> list[float]:
        """The number of samples, and a few of the numbers that are known without reading any, to compare ranks by."""
        numbers = [float(len(self.dataset))]
        for array in list_arrays([self._reader.subset_rows, self._reader.arrays]):
            if 0 not in array.shape:
                places = [np.linspace(0, size - 1, _COMPARED_NUMBERS).astype(int) for size in array.shape]
                numbers += [complex(array[place].item()).real for place in zip(*places, strict=True)]
        return numbers

    def close_files(self) -> None:
        self.processes.close()


def rows_of(spans: Sequence[Span]) -> Rows:
    """The numbers in these spans, in order."""
    return np.concatenate([np.arange(start, stop, dtype=np.int64) for start, stop in spans])


def _make_processes(reader: Any, loader: DataLoader[Any] | None) -> LoaderProcesses:
    if loader is None:
        return LoaderProcesses(reader, 0, None)
    return LoaderProcesses(reader, loader.num_workers, loader.worker_init_fn)


@dataclass
class _StreamReader:
    """Goes through a DataLoader that has no processes; in a loader process, several passes may be under way."""

    loader: DataLoader[Any]
    streams: dict[int, Iterator[Any]] = field(default_factory=dict)

    @property
    def dataset(self) -> Any:
        return self.loader.dataset

    def read(self, key: int, number: int, processes: int, seed: int) -> list[Any]:
        """The next batch of the pass `key`, in a list that is empty at its end."""
        set_worker_info(self.dataset, number, processes, seed + number)
        if key not in self.streams:
            self.streams[key] = iterate_isolated(self.loader, seed + number)
        for batch in self.streams[key]:
            return [batch]
        del self.streams[key]
        return []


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
        self._loader = DataLoader(loader.dataset, size, collate_fn=loader.collate_fn, drop_last=loader.drop_last)
        self._processes = _make_processes(_StreamReader(self._loader), loader)

    def generate_data(self) -> Iterator[Any]:
        """Yield the batches of one pass; those of loader processes in turn, as a DataLoader does."""
        processes = self._processes
        if not processes.count:
            yield from self._loader
            return
        key = next(_STREAM_KEYS)
        seed = int(torch.randint(1 << 62, ()))

        def request(number: int) -> tuple[int, Any]:
            return number, processes.submit(number, "read", key, number, processes.count, seed)

        pending = deque(map(request, range(processes.count)))
        while pending:
            number, future = pending.popleft()
            for batch in future.result():
                pending.append(request(number))
                yield batch

    def close_files(self) -> None:
        self._processes.close()
