"""Keeps programs working that give a `DataLoader` subclass with its own `_get_iterator`.

Releases up to 0.12.0 read such a loader's dataset by indices, as for a plain loader. It is now iterated, which rules
out the options that need indices, and the checkpoints of those releases. Nor would nnlo then call `set_epoch`, undo
the shards of a `DistributedSampler`, or collate the parts of a batch. A job that needs any of this is read as before.
"""

from __future__ import annotations

from collections import ChainMap
from collections.abc import Callable, Sequence
from typing import Any

from torch.utils.data import DataLoader, IterableDataset, default_collate

from nnlo.data.batches.library_loaders import has_own_iterator, without_own_iterator
from nnlo.data.datasets.samplers import find_epoch_sampler
from nnlo.data.datasets.seeded_order import find_sampler_generator
from nnlo.data.datasets.wrappers import list_epoch_datasets
from nnlo.data.sources import yields_batches
from nnlo.logs import warn_once
from nnlo.manager.data_setup import DATASET_ORDER
from nnlo.manager.resume.take_over import earlier_fingerprint
from nnlo.options import build_options, flag_of
from nnlo.resolve.option_set import Values
from nnlo.runtime.launcher import launched_rank
from nnlo.training.config.checkpoint import CheckpointArguments
from nnlo.training.config.scored_set import GIVEN_SET
from nnlo.training.replay import ReplayArguments

#: The options that a stream of ready-made batches refuses, by the argument that they concern.
_NEED_INDICES = {
    "train_data": ("batch", "train_split", "data_split", "classes", "preload_data", "sample_sizes", "drop_last"),
    "val_data": ("val_batch",),
    GIVEN_SET.argument: ("batch", "val_batch", "classes"),
}
#: The options by which nnlo calls a `collate_fn` on each part of a batch. A stream's batches could only be cut by rows.
_COLLATE_PARTS = ("split_batches", "micro_batch")


def read_as_released(source: Any, name: str, layers: Sequence[Values]) -> Any:
    """The source of the argument `name`, or a copy whose iterator is left out if the job cannot iterate it."""
    return _leave_out_iterator(
        source, name, lambda loader: _find_need_for_indices(loader, name, layers) or _find_need_within(loader)
    )


def read_on_virtual_ranks(source: Any) -> Any:
    """As `read_as_released`, for split batches on virtual ranks: each would draw another order from a generator."""
    reason = "the generator that the virtual ranks share"
    return _leave_out_iterator(source, "train_data", lambda loader: reason if find_sampler_generator(loader) else "")


def _leave_out_iterator(source: Any, name: str, find_reason: Callable[[DataLoader[Any]], str]) -> Any:
    if not (isinstance(source, DataLoader) and has_own_iterator(source)):
        return source
    twin = without_own_iterator(source)
    if yields_batches(twin):  # all releases have iterated it, as they do if it overrides `__iter__`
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


def _find_need_for_indices(loader: DataLoader[Any], name: str, layers: Sequence[Values]) -> str:
    """The option or the stored run that needs the dataset's indices; empty if there is none."""
    options = ChainMap(*map(dict, layers))
    has_ready_batches = loader.batch_sampler is None and isinstance(loader.dataset, IterableDataset)
    has_own_collation = loader.collate_fn is not default_collate and not has_ready_batches
    for option in _NEED_INDICES[name] + (_COLLATE_PARTS if has_own_collation else ()):
        value = options.get(option)
        if value is not None and value is not False and not (option == "batch" and value == "all"):
            return flag_of(option)
    source = build_options(CheckpointArguments, *layers).source
    earlier = earlier_fingerprint(source, build_options(ReplayArguments, *layers).replay) or {}
    is_indexed = str(earlier.get("order")).startswith(DATASET_ORDER)
    return "the stored run" if is_indexed and name == "train_data" else ""


def _find_need_within(loader: DataLoader[Any]) -> str:
    """The sampler or the dataset's attribute that nnlo heeds only if it reads the dataset; empty if there is none."""
    sampler = find_epoch_sampler(loader.sampler if loader.batch_sampler is None else loader.batch_sampler)
    if sampler is not None:
        return f"the {type(sampler).__name__}"
    if list_epoch_datasets(loader.dataset):
        return "the dataset's set_epoch()"
    return "the dataset's shards_itself" if getattr(loader.dataset, "shards_itself", False) else ""
