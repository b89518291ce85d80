"""Reads chosen batches with the user's own DataLoader: its class, dataset, processes and `collate_fn`.

A worker's part of a batch may have to be read with a seed for each sample, and be collated in micro-batches. Both must
happen where the samples are read, perhaps in a loader process, where torch only indexes the dataset with a batch's
keys. So nnlo's copy of the loader gets a `_DatasetProxy`, which hands the reading over to the `PartKeys`.
"""

from __future__ import annotations

import copy
import os
import signal
import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import torch
from torch.utils.data import DataLoader, get_worker_info

from nnlo.combinations import OWN_ITERATOR, refuse
from nnlo.data.batches.kept_samples import SampleCounter
from nnlo.data.batches.library_loaders import has_own_iterator
from nnlo.data.cut import ALL_ROWS, reorder
from nnlo.data.datasets.collate import Collate, choose_collate, is_marking
from nnlo.data.datasets.reading import Collations, GetSamples, PartKeys, Reading
from nnlo.data.datasets.wrappers import DatasetData, set_dataset_epoch
from nnlo.data.loader import NumpyFloats, adopt_batch, cast_numpy_floats
from nnlo.loop.data.orders import PassOrder
from nnlo.runtime.forks import EndForks
from nnlo.runtime.launcher import survive_time_limit
from nnlo.runtime.rng import RNG_LOCK, DataRngState, RngState, isolated_rng
from nnlo.runtime.worker_info import WorkerContext, WorkerInfo
from nnlo.tensors.default_device import allow_host_seed
from nnlo.tensors.structure import list_arrays
from nnlo.torch_compat import forget_iterator, set_worker_info

_END = object()


class BatchMetadata(NamedTuple):
    """Describes a batch that is assigned to this worker.

    Attributes:
        number: Its index among the batches of the pass.
        samples: Its size; 0 for a padding (dummy) batch, which only keeps the worker in step with the others.
        share: Its size, relative to the mean of all workers in that step.
        rows: The part of the batch that this worker gets; None for all of it.
        order: The order of the pass, which holds the batch's keys; None in a stream.
        global_samples: With `rows`, the samples of the whole batch.
        micro_batches: Once the batch is read, its micro-batches if they were collated apart.
        micro_rows: Their rows, as in `CollatedMicroBatches`.
    """

    number: int
    samples: int
    share: float = 1.0
    rows: slice | None = None
    order: PassOrder | None = None
    global_samples: int = 0
    micro_batches: list[Any] | None = None
    micro_rows: list[slice] | None = None

    @property
    def keys(self) -> Any:
        assert self.order is not None
        keys = self.order.batches[self.number]
        if self.order.sizes:
            keys = reorder(keys, self.order.sizes.argsort(keys))
        return keys if self.rows is None else keys[self.rows]

    @property
    def seed(self) -> int:
        assert self.order is not None
        return self.order.batch_seed(self.number) + (self.rows.start if self.rows else 0)

    def count_padding(self) -> int:
        """Return the number of samples that an unsliced dummy batch really holds; 0 if its keys do not tell."""
        keys = self.order.batches[self.number] if self.order else None
        return len(keys) if isinstance(keys, list | np.ndarray) else 0

    def with_collations(self, collations: Collations) -> BatchMetadata:
        """Return the metadata of the batch as it was read: with its micro-batches, and without dropped samples."""
        metadata = self._replace(micro_batches=collations.batches, micro_rows=collations.rows)
        if collations.kept is None:
            return metadata
        rows = self.rows and slice(self.rows.start, self.rows.start + collations.kept)
        return metadata._replace(samples=0 if collations.is_dummy else min(self.samples, collations.kept), rows=rows)

    def has_same_samples(self, other: BatchMetadata) -> bool:
        return self.order is other.order and (self.number, self.rows) == (other.number, other.rows)


class _Request(NamedTuple):
    """A batch's keys, sent to a DataLoader process. Unpickling seeds that process, and leaves only the keys."""

    keys: Any
    seed: int
    info: WorkerInfo
    new_epoch: int | None

    def __reduce__(self) -> tuple[Any, ...]:
        return _receive_request, tuple(self)


_process_contexts = ExitStack()


def _receive_request(keys: Any, seed: int, info: WorkerInfo, new_epoch: int | None) -> Any:
    RngState.seed(seed, later_devices=True)
    _process_contexts.close()
    _process_contexts.enter_context(WorkerContext(WorkerInfo, *info))
    if new_epoch is not None and (process := get_worker_info()):
        set_dataset_epoch(process.dataset, new_epoch)
    return keys


def _start_process(users_function: Callable[[int], None] | None, number: int) -> None:
    """Initialise a DataLoader process: ignore a launcher's stop signals, then call the user's `worker_init_fn`.

    A launcher signals all processes of a job, but the worker needs batches until it has saved its checkpoint.
    """
    info = get_worker_info()
    if info and isinstance(info.dataset, _DatasetProxy):  # torch is to show the user's dataset, and not its proxy
        set_worker_info(info.dataset._wrapped, info.id, info.num_workers, info.seed)
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    survive_time_limit()
    if hasattr(signal, "sigwaitinfo"):
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
        threading.Thread(target=_exit_when_told, args=(os.getppid(),), daemon=True).start()
    if users_function is not None:
        users_function(number)


def _exit_when_told(parent: int) -> None:
    while signal.sigwaitinfo([signal.SIGTERM]).si_pid != parent:
        pass
    os._exit(0)


def _collate_as(dtype: torch.dtype, collate_fn: Callable[[Any], Any], samples: Any) -> Any:
    """Collate `samples` with `collate_fn`, and cast floats that came from NumPy to `dtype`, as `fit` does."""
    collated = collate_fn(samples)
    if not any(isinstance(array, NumpyFloats) for array in list_arrays(collated)):
        return collated
    batch = cast_numpy_floats(adopt_batch(collated, 1), dtype)
    return batch.x if batch.y is None else [batch.x, batch.y]


def copy_loader(loader: DataLoader[Any], dtype: torch.dtype | None, **changes: Any) -> DataLoader[Any]:
    """Return a shallow copy of `loader` with `changes` applied. It casts NumPy floats to `dtype`, unless None."""
    twin = copy.copy(loader)
    forget_iterator(twin)
    vars(twin).update(changes, in_order=True, worker_init_fn=partial(_start_process, loader.worker_init_fn))
    if dtype is not None and is_marking(collate_fn := choose_collate(loader.collate_fn)):
        twin.collate_fn = partial(_collate_as, dtype, collate_fn)
    return twin


def is_plain(loader: DataLoader[Any]) -> bool:
    """Return whether the loader's class has not overridden `DataLoader.__iter__`."""
    return type(loader).__iter__ is DataLoader.__iter__


def find_arrays(loader: DataLoader[Any]) -> DatasetData | None:
    """Return a reader that gets the loader's batches by indexing arrays; None if user code shapes the batches."""
    if has_own_iterator(loader) or loader.batch_sampler is None:
        return None
    data = DatasetData(loader.dataset, 1, loader)
    return data if data.indexes_arrays else None


class Feed:
    """A sampler for nnlo's copy of a DataLoader, which yields exactly the indices that a `BatchReader` requests."""

    def __init__(self, loader: DataLoader[Any]) -> None:
        self.keys: Iterator[Any] | None = None
        self.length = 0
        self.starts = 0
        self.generator = torch.Generator()  # or each pass would draw from the random numbers of the training
        self._name = type(loader).__name__

    def __len__(self) -> int:
        return self.length

    def __iter__(self) -> Iterator[Any]:
        keys = self.keys
        self.keys = None
        if keys is None:
            refuse(OWN_ITERATOR, loader=self._name)
        yield from keys


@dataclass(eq=False)
class BatchReader:
    """Reads planned batches through a DataLoader. Its processes prefetch, and restart if the plan changes.

    Args:
        loader: The copy of the user's loader whose sampler is `feed`.
        feed: Passes the keys to `loader`; with persistent processes, all passes share both.
        info: What `get_worker_info` tells the dataset for the first batch.
        isolates: Whether each batch gets its own RNG seed also when it is read in this process.
        collates_whole: Whether to read the whole global batch even if the plan has only some of its rows.
        reading: How the loader, which then has a `_DatasetProxy`, seeds samples and collates micro-batches, if it does.
    """

    loader: DataLoader[Any]
    feed: Feed
    original: DataLoader[Any]
    info: WorkerInfo
    isolates: bool
    collates_whole: bool = False
    reading: Reading | None = None

    def __post_init__(self) -> None:
        self._batches: Iterator[Any] = iter(())
        self._requested: deque[BatchMetadata | None] = deque([None])
        self._start = 0
        self._arrays = find_arrays(self.original)

    @property
    def depth(self) -> int:
        """The number of batches that the DataLoader's processes prefetch."""
        return 0 if self._arrays else self.loader.num_workers * (self.loader.prefetch_factor or 0)

    def read(self, plan: list[BatchMetadata], position: int) -> Any:
        """Read and return the batch `plan[position]`, or its `Collations`, and prefetch the following batches."""
        metadata = self._widen(plan[position])
        if self._arrays is not None:
            return self._arrays.read_batch(metadata.keys)
        coming = self._requested[0] if self._requested else metadata
        with ExitStack() as contexts:
            if coming is None or not coming.has_same_samples(metadata) or self._start != self.feed.starts:
                contexts.enter_context(allow_host_seed())  # a subclass may start only with its first batch
                self._restart(plan, position)
            contexts.enter_context(WorkerContext(_locate_batch, *self.info, position))
            if self._needs_seed(metadata):
                contexts.enter_context(isolated_rng(metadata.seed, for_data=True))
            batch = next(self._batches, _END)
        if batch is _END or not self._requested or self._requested.popleft() is None:
            refuse(OWN_ITERATOR, loader=type(self.loader).__name__)
        return batch

    def _needs_seed(self, metadata: BatchMetadata) -> bool:
        """Return whether the loader reads a batch in this process, and has to be given the batch's seed for it."""
        if self.loader.num_workers:
            return False
        if self.reading and self.reading.is_seeded and is_plain(self.loader):
            return not isinstance(metadata.keys, list | np.ndarray)  # the `PartKeys` of other batches seed themselves
        return self.isolates

    def finish(self) -> None:
        """Exhaust the loader's iterator after the last batch. Raise OptionsError if it yields an unrequested batch."""
        is_at_end = self._start == self.feed.starts and not any(self._requested)
        if is_at_end and next(self._batches, _END) is not _END:
            refuse(OWN_ITERATOR, loader=type(self.loader).__name__)

    def close(self) -> None:
        """Drop the loader's iterator, which ends processes that are not persistent."""
        self._batches = iter(())
        self._requested = deque([None])

    def _widen(self, metadata: BatchMetadata) -> BatchMetadata:
        """Return the metadata of what to read for a planned batch: with `collates_whole`, the entire global batch."""
        return metadata._replace(rows=None) if self.collates_whole else metadata

    def _list_keys(self, metadata: BatchMetadata) -> Any:
        """Return the keys that the loader's sampler has to yield for a planned batch."""
        order = metadata.order
        if self.reading and order and isinstance(order.batches[metadata.number], list | np.ndarray):
            seed = order.batch_seed(metadata.number)
            keys = order.batches[metadata.number]
            sorting = order.sizes.argsort(keys) if order.sizes else None
            return PartKeys(keys, metadata.rows or ALL_ROWS, self.reading, seed, sorting)
        keys = metadata.keys
        return keys.tolist() if isinstance(keys, np.ndarray) else keys

    def _restart(self, plan: list[BatchMetadata], position: int) -> None:
        self.close()
        feed = self.feed
        self._requested = deque()
        feed.starts += 1
        self._start = feed.starts
        feed.length = len(plan) - position
        feed.generator.manual_seed(self._widen(plan[position]).seed)
        feed.keys = self._request_keys(plan, position, self._requested)
        self._batches = iter(self.loader)

    def _request_keys(
        self, plan: list[BatchMetadata], start: int, requested: deque[BatchMetadata | None]
    ) -> Iterator[Any]:
        processes = self.loader.num_workers
        position = start
        while position < len(plan):
            metadata = self._widen(plan[position])
            requested.append(metadata)
            keys = self._list_keys(metadata)
            if processes:
                has_old_epoch = self.isolates and self._start > 1 and position < start + processes
                new_epoch = self.info.epoch if has_old_epoch and self.loader.persistent_workers else None
                keys = _Request(keys, metadata.seed, _locate_batch(*self.info, position), new_epoch)
            yield keys
            position += 1
        requested.append(None)


def _locate_batch(worker: int, workers: int, epoch: int, first_step: int, position: int) -> WorkerInfo:
    return WorkerInfo(worker, workers, epoch, first_step + position)


class _DatasetProxy:
    """Stands for a dataset. Indexing returns what `collate` makes of the samples.

    A subclass of DataLoader finds the proxy as its `self.dataset`, so attributes are read from the user's dataset and
    written to it.
    """

    def __init__(self, dataset: Any, collate: Collate) -> None:
        vars(self).update(_wrapped=dataset, _collate=collate, _counter=SampleCounter(), _thread=threading.get_ident())

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        """The dataset's class, for `isinstance`, by which torch finds a DataPipe, and a subclass its own dataset."""
        return type(self._wrapped)

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle the proxy as a proxy, for a spawned loader process. By default, pickle would go by `__class__`."""
        return _DatasetProxy, (self._wrapped, self._collate)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):  # the dataset's `__deepcopy__` or `__setstate__` is not meant for the proxy
            raise AttributeError(name)
        return getattr(self._wrapped, name)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._wrapped, name, value)

    def __len__(self) -> int:
        return len(self._wrapped)

    def __getitem__(self, keys: Any) -> Any:
        return self._read(keys, self._wrapped.__getitem__)

    def __getitems__(self, keys: Any) -> Any:
        dataset = self._wrapped
        get_items = getattr(dataset, "__getitems__", None)
        return self._read(keys, get_items or (lambda some: [dataset[key] for key in some]))

    def _read(self, keys: Any, get_samples: GetSamples) -> Any:
        if not isinstance(keys, PartKeys):
            return self._collate(get_samples(keys))
        if get_worker_info() or not keys.reading.is_seeded:
            return keys.read(self._wrapped, get_samples, self._collate, self._counter)
        if threading.get_ident() != self._thread:  # a subclass's thread shares the generators with the training
            return self._collate(get_samples(list(keys)))
        with RNG_LOCK, DataRngState(), EndForks():  # the samples' seeds must not reach the training's generators
            return keys.read(self._wrapped, get_samples, self._collate, self._counter)


def install_proxy(loader: DataLoader[Any], collates: bool) -> None:
    """Give a loader a `_DatasetProxy`. With `collates`, the proxy takes over the `collate_fn`."""
    # Through `vars`, since a DataLoader refuses a new dataset after its construction.
    if collates:
        vars(loader).update(dataset=_DatasetProxy(loader.dataset, loader.collate_fn), collate_fn=_keep_batch)
    else:
        vars(loader).update(dataset=_DatasetProxy(loader.dataset, _keep_batch))


def _keep_batch(batch: Any) -> Any:
    return batch
