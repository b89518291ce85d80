"""What nnlo must know about the loaders of other libraries, none of which it imports."""

from __future__ import annotations

import copy
import sys
from collections.abc import Callable
from functools import partial
from typing import Any

from torch.utils.data import DataLoader

from nnlo.torch_compat import find_iterator_factory

#: The attribute that marks a result of `without_own_iterator`.
_SKIPS_ITERATOR = "_nnlo_skips_iterator"


def has_own_iterator(loader: DataLoader[Any]) -> bool:
    """Whether the loader's batches can be had only by iterating it, and not from its dataset and its `collate_fn`."""
    if type(loader).__iter__ is not DataLoader.__iter__:
        return True
    is_overridden = find_iterator_factory(type(loader)) is not find_iterator_factory(DataLoader)
    return is_overridden and not (_is_graph_loader(loader) or hasattr(loader, _SKIPS_ITERATOR))


def without_own_iterator(loader: DataLoader[Any]) -> DataLoader[Any]:
    """A copy of the loader that nnlo reads as a plain one, although its class overrides `_get_iterator`."""
    twin = copy.copy(loader)
    setattr(twin, _SKIPS_ITERATOR, True)
    return twin


def _is_graph_loader(loader: DataLoader[Any]) -> bool:
    """Whether the loader has an iterator of PyG, which only applies `filter_fn` to the results of `collate_fn`."""
    module = sys.modules.get("torch_geometric.loader")
    kinds = [getattr(module, name) for name in ("NodeLoader", "LinkLoader", "ZipLoader") if hasattr(module, name)]
    return find_iterator_factory(type(loader)) in map(find_iterator_factory, kinds)


def with_graph_filter(loader: Any) -> Any:
    """The loader, or for PyG's `filter_per_worker=False` a copy whose `collate_fn` makes the finished subgraph.

    A subgraph has no rows to cut, so each worker has to sample its own from its part of the seed nodes.
    The copy has no loader processes, since the filter has to run in the main process, as for a graph on a GPU.
    """
    if not _is_graph_loader(loader) or loader.filter_per_worker:
        return loader
    twin = copy.copy(loader)
    twin.collate_fn = partial(_collate_and_filter, loader.collate_fn, loader.filter_fn)
    twin.filter_per_worker = True
    twin.num_workers = 0
    return twin


def _collate_and_filter(collate_fn: Callable[[Any], Any], filter_fn: Callable[[Any], Any], seeds: Any) -> Any:
    return filter_fn(collate_fn(seeds))


def is_web_loader(source: Any) -> bool:
    """Whether a source is webdataset's `WebLoader`, which is an IterableDataset around a DataLoader."""
    return isinstance(source, getattr(sys.modules.get("webdataset"), "WebLoader", ()))


def ends_in_batches(source: Any) -> bool | None:
    """Whether a pipeline of webdataset yields batches, by its last stage that makes batches or samples.

    Returns None if that is not known, as after a stage of the user's, which may do either.
    """
    if isinstance(source, DataLoader):
        return source.batch_sampler is not None or ends_in_batches(source.dataset)
    webdataset = sys.modules.get("webdataset")
    if webdataset is None or not isinstance(source, webdataset.DataPipeline):
        return None
    filters = webdataset.filters
    tars = webdataset.tariterators
    for stage in reversed(source.pipeline):
        if isinstance(stage, DataLoader | webdataset.DataPipeline):
            return ends_in_batches(stage)
        function = stage.f if isinstance(stage, filters.FilterFunction) else stage
        if function is filters.batched().f:
            return True
        if function in (filters.unbatched().f, filters.unlisted().f, tars.group_by_keys, tars.tarfile_samples):
            return False
        module = str(getattr(function, "__module__", ""))
        if not module.startswith("webdataset.") and function is not filters.slice().f:  # which is `itertools.islice`
            return None
    return None
