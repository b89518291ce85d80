"""Lets nnlo's copy of a DataLoader read `PartKeys`.

A worker's part of a batch may have to be read with a seed for each sample, and be collated in micro-batches. That has
to happen where the samples are read, perhaps in a loader process, and all that torch does there with a batch's keys is
to index the dataset. So the copy gets a proxy as its dataset, which hands the reading over to the keys.
"""

from __future__ import annotations

import threading
from typing import Any

from torch.utils.data import DataLoader, get_worker_info

from nnlo.data.batches.kept_samples import SampleCounter
from nnlo.data.datasets.collate import Collate
from nnlo.data.datasets.reading import GetSamples, PartKeys
from nnlo.runtime.forks import EndForks
from nnlo.runtime.rng import RNG_LOCK, RngState
from nnlo.torch_compat import set_worker_info


class DatasetProxy:
    """Stands for a dataset. Indexing returns what `collate` makes of the samples.

    A subclass of DataLoader finds the proxy as its `self.dataset`, so attributes are read from the user's dataset and
    written to it.
    """

    def __init__(self, dataset: Any, collate: Collate) -> None:
        vars(self).update(_wrapped=dataset, _collate=collate, _counter=SampleCounter(), _thread=threading.get_ident())

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        """The dataset's class, for `isinstance`: by that, torch finds a DataPipe, and a subclass its own dataset."""
        return type(self._wrapped)

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle the proxy as a proxy, for a spawned loader process. By default, pickle would go by `__class__`."""
        return DatasetProxy, (self._wrapped, self._collate)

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
        with RNG_LOCK, RngState(), EndForks():  # the samples' seeds must not reach the training's generators
            return keys.read(self._wrapped, get_samples, self._collate, self._counter)


def install_proxy(loader: DataLoader[Any], collates: bool) -> None:
    """Give a loader a `DatasetProxy`. If that `collates`, it takes over the `collate_fn`."""
    # Through `vars`, since a DataLoader refuses a new dataset after its construction.
    if collates:
        vars(loader).update(dataset=DatasetProxy(loader.dataset, loader.collate_fn), collate_fn=_keep_batch)
    else:
        vars(loader).update(dataset=DatasetProxy(loader.dataset, _keep_batch))


def hide_proxy() -> None:
    """In a loader process, let torch's `get_worker_info()` show the user's dataset in the place of its proxy."""
    info = get_worker_info()
    if info and isinstance(info.dataset, DatasetProxy):
        set_worker_info(info.dataset._wrapped, info.id, info.num_workers, info.seed)


def _keep_batch(batch: Any) -> Any:
    return batch
