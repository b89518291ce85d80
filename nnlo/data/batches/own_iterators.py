"""Decides how nnlo reads a `DataLoader` subclass with its own `_get_iterator`.

Such a loader is iterated, which rules out the options that need indices, and a stored run that has read by indices.
Nor can nnlo then call `set_epoch`, undo the shards of a `DistributedSampler`, or collate the parts of a batch. In a job
that needs any of this, nnlo reads the loader's dataset by indices, as for a plain loader, and warns.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from torch.utils.data import DataLoader, IterableDataset, default_collate

from nnlo.data.batches.library_loaders import has_own_iterator, without_own_iterator
from nnlo.data.datasets.samplers import find_epoch_sampler
from nnlo.data.datasets.seeded_order import find_sampler_generator
from nnlo.data.datasets.wrappers import list_epoch_datasets
from nnlo.data.sources import yields_batches
from nnlo.logs import warn_once
from nnlo.options import flag_of
from nnlo.runtime.launcher import launched_rank

#: The options that a stream of ready-made batches refuses, by the argument that they concern.
_NEED_INDICES = {
    "train_data": ("batch", "train_split", "data_split", "classes", "preload_data", "sample_sizes", "drop_last"),
    "val_data": ("val_batch",),
}
#: The same for the data that `evaluate` is given.
_SCORED_NEED_INDICES = ("batch", "val_batch", "classes")
#: The options by which nnlo calls a `collate_fn` on each part of a batch. A stream's batches could only be cut by rows.
_COLLATE_PARTS = ("split_batches", "micro_batch")


def choose_reading(
    source: Any, name: str, options: Mapping[str, Any], has_indexed_run: Callable[[], bool] = lambda: False
) -> Any:
    """Return the source of the argument `name`, or a copy whose iterator is left out if the job cannot iterate it.

    `has_indexed_run` tells whether the job resumes or replays a run that has read these data by indices.
    """

    def find_reason(loader: DataLoader[Any]) -> str:
        if option := _find_need_for_indices(loader, name, options):
            return option
        return "the stored run" if has_indexed_run() else _find_need_within(loader)

    return _leave_out_iterator(source, name, find_reason)


def read_on_virtual_ranks(source: Any) -> Any:
    """As `choose_reading`, for split batches on virtual ranks: each would draw another order from a generator."""
    reason = "the generator that the virtual ranks share"
    return _leave_out_iterator(source, "train_data", lambda loader: reason if find_sampler_generator(loader) else "")


def _leave_out_iterator(source: Any, name: str, find_reason: Callable[[DataLoader[Any]], str]) -> Any:
    if not (isinstance(source, DataLoader) and has_own_iterator(source)):
        return source
    twin = without_own_iterator(source)
    if yields_batches(twin):  # it is iterated anyway, as if it overrides `__iter__`
        return source
    reason = find_reason(source)
    if not reason:
        return source
    if launched_rank() == 0:
        warn_once(
            f"because of {reason}, nnlo reads the dataset of {name} itself, without the _get_iterator() of "
            f"{type(source).__name__}: if that method changes the batches, train anew without {reason}"
        )
    return twin


def _find_need_for_indices(loader: DataLoader[Any], name: str, options: Mapping[str, Any]) -> str:
    """The option that needs the dataset's indices; empty if there is none."""
    has_ready_batches = loader.batch_sampler is None and isinstance(loader.dataset, IterableDataset)
    has_own_collation = loader.collate_fn is not default_collate and not has_ready_batches
    for option in _NEED_INDICES.get(name, _SCORED_NEED_INDICES) + (_COLLATE_PARTS if has_own_collation else ()):
        value = options.get(option)
        if value is not None and value is not False and not (option == "batch" and value == "all"):
            return flag_of(option)
    return ""


def _find_need_within(loader: DataLoader[Any]) -> str:
    """The sampler or the dataset's attribute that nnlo heeds only if it reads the dataset; empty if there is none."""
    sampler = find_epoch_sampler(loader.sampler if loader.batch_sampler is None else loader.batch_sampler)
    if sampler is not None:
        return f"the {type(sampler).__name__}"
    if list_epoch_datasets(loader.dataset):
        return "the dataset's set_epoch()"
    return "the dataset's shards_itself" if getattr(loader.dataset, "shards_itself", False) else ""
