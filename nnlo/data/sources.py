"""Turns whatever a user gives as data into a `Data`."""

from __future__ import annotations

import copy
import inspect
import os
from collections.abc import Iterable, Iterator, Mapping, Sequence, Sized
from contextlib import contextmanager
from typing import Any

from torch.utils.data import (
    BatchSampler,
    DataLoader,
    Dataset,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
    Subset,
    SubsetRandomSampler,
)

from nnlo.adapter import is_keras
from nnlo.data.arrays.dataset import ArrayDataset, holds_arrays
from nnlo.data.arrays.names import DataNames
from nnlo.data.base import DEFAULT_MICRO_BATCH, BatchSize, Data
from nnlo.data.batches.library_loaders import ends_in_batches, has_own_iterator, is_web_loader, with_graph_filter
from nnlo.data.datasets.batches import PyDatasetData, wrap_batches
from nnlo.data.datasets.keys import SampleKeys
from nnlo.data.datasets.lengths import find_length
from nnlo.data.datasets.order_digest import to_numpy
from nnlo.data.datasets.samplers import SampledEpochs
from nnlo.data.datasets.wrappers import DatasetData, IterableData
from nnlo.data.h5 import H5Data
from nnlo.data.plan import ProbeBatch
from nnlo.data.sample_weights import SampleWeights
from nnlo.errors import OptionsError
from nnlo.io_errors import report_io_error
from nnlo.runtime.rng import isolated_rng
from nnlo.tensors.structure import is_array, list_arrays

DEFAULT_BATCH_SIZE = 100
_SEVERAL_SETS = "nnlo.evaluate() scores any others, afterwards or in a callback"


def as_data(source: Any, batch_size: BatchSize | None = None, name: str = "data") -> Data:
    """The `Data` that reads a source.

    Args:
        source: A map-style dataset, an IterableDataset, a DataLoader, arrays or tables of any library and of one
            length (a single array, a pair, a tuple or a dict), or a `Data`, which is returned as it is. For HDF5 files
            (see `names_files`) the result is an `H5Data`, and `source` is its file list. Other iterables yield batches
            of their own size.
        batch_size: The samples in a batch of one worker; None for the batch size of a DataLoader, or else 100. With
            "all", each step takes all samples; a `Data` or a DataLoader then gives the micro-batches.
        name: What the source is called in messages.

    Raises:
        OptionsError: If the source is none of these, or an iterator that can be read only once.
    """
    return open_data(source, SampleKeys(), batch_size, name)


@report_io_error("reading the data")
def open_data(source: Any, keys: SampleKeys, batch_size: BatchSize | None = None, name: str = "data") -> Data:
    """As `as_data`, with the features and the labels that `keys` choose."""
    if batch_size == "all":
        size = None if isinstance(source, DataLoader) else DEFAULT_MICRO_BATCH
        data = copy.copy(open_data(source, keys, size, name))
        data.is_full_batch = True
        if isinstance(data, DatasetData):
            data.drop_last = False
        return data
    if hasattr(type(source), "ncattrs") and hasattr(source, "variables"):  # an open file or a group of netCDF4
        source = source.variables
    _refuse_several_sets(source, name)
    if keys.has_step and (keys.features or keys.labels) and _reaches_step_whole(source, keys):
        keys.warn_of_no_effect("with a step, which gets whole samples")
        keys = SampleKeys()
    if holds_arrays(source):
        data = DatasetData(ArrayDataset(source, keys, name), DEFAULT_BATCH_SIZE if batch_size is None else batch_size)
    else:
        data = _wrap_samples(source, batch_size, name)
    if keys.features or keys.labels:
        data = copy.copy(data)
        data.sample_keys = keys
    return data


def find_names(data: Data, sample: ProbeBatch | None = None) -> DataNames:
    """The names of the columns and dimensions of arrays, or of the files from which `sample` was read."""
    if isinstance(data, DatasetData):
        return data.dataset.names if isinstance(data.dataset, ArrayDataset) else {}
    return sample.schema.names if sample and sample.schema else {}


def reorder_columns(data: Data, known: DataNames) -> Data:
    """Return a reader of `data` that reads named columns in the order that they have in `known`.

    Tables among arrays are reordered in place, and so for all readers that share them.
    """
    if isinstance(data, DatasetData) and isinstance(data.dataset, ArrayDataset):
        data.dataset.reorder_columns(known)
    return data.with_trained_order(known) if isinstance(data, H5Data) else data


def _list_items(source: Any) -> Sequence[Any]:
    """The items of a plain list, tuple or dict; none for anything else."""
    if type(source) is dict:
        return list(source.values())
    return source if type(source) in (list, tuple) else ()


def _refuse_several_sets(source: Any, name: str) -> None:
    first = next(iter(_list_items(source)), None)
    if not isinstance(first, DataLoader | Dataset) or isinstance(first, Mapping | Sequence):
        return
    kind = "loaders" if isinstance(first, DataLoader) else "datasets"
    joined = "a DataLoader of the ConcatDataset of their datasets" if kind == "loaders" else "their ConcatDataset"
    if name == "val_data":
        kind = f"validation {kind}"
        joined = f"{joined}; {_SEVERAL_SETS}"
    raise OptionsError(
        f"{name} is a {type(source).__name__} of {kind}, and nnlo takes only one: give one of them, or {joined}"
    )


@contextmanager
def hint_at_several_sets(train_data: Any, val_data: Any) -> Iterator[None]:
    """Explain an error if each item of `val_data` has arrays like those of `train_data`; they may be samples, too."""

    def list_axes(data: Any) -> list[int]:
        return [getattr(array, "ndim", 0) for array in _list_items(data)]

    try:
        yield
    except OptionsError as error:
        axes = list_axes(train_data)
        items = _list_items(val_data)
        if axes and all(axes) and items and all(list_axes(item) == axes for item in items):
            error.args = (f"val_data looks like several validation sets: give one; {_SEVERAL_SETS} ({error})",)
        raise


def _reaches_step_whole(source: Any, keys: SampleKeys) -> bool:
    """Whether a source gives batches as it is: it has samples, or only tensors and numpy arrays of one length."""
    if not holds_arrays(source):
        return True
    if (keys.feature_columns or keys.label_columns) and not keys.may_name_files:
        return False
    return _has_only_arrays(source) and len({array.shape[:1] for array in list_arrays(source)}) == 1


def _wrap_samples(source: Any, batch_size: int | None, name: str) -> Data:
    if isinstance(source, Data):
        return source
    if is_keras(source, "PyDataset"):
        return PyDatasetData(source, name)
    if yields_batches(source):
        return wrap_batches(source)
    if isinstance(source, DataLoader):
        return wrap_loader(with_graph_filter(source), batch_size, name)
    size = DEFAULT_BATCH_SIZE if batch_size is None else batch_size
    if names_files(source):
        return H5Data(size)
    if isinstance(source, IterableDataset):
        return IterableData(DataLoader(source), size)
    if isinstance(source, (type, Mapping)) or not (hasattr(source, "__getitem__") and hasattr(source, "__len__")):
        actual = f"the class {source.__name__}" if isinstance(source, type) else type(source).__name__
        fix = ": give it a __len__" if hasattr(source, "__getitem__") and not hasattr(source, "__len__") else ""
        if isinstance(source, Iterator):
            fix = (
                ", which can be read only once: write class Stream(IterableDataset) with an __iter__ that yields from "
                f"a new {actual}, and give DataLoader(Stream(), batch_size=None) if its items are batches, or Stream() "
                "if they are samples"
            )
        raise OptionsError(f"{name} must be a nnlo.Data, Dataset, DataLoader, arrays or files, not {actual}{fix}")
    return DatasetData(source, size)


def yields_batches(source: Any) -> bool:
    """Whether a source can only be iterated, in each epoch anew; its items then count as batches."""
    if isinstance(source, DataLoader):
        is_unbatched = source.batch_sampler is None and type(source.sampler) in (SequentialSampler, RandomSampler)
        return is_unbatched or has_own_iterator(source)
    if is_web_loader(source):
        return bool(ends_in_batches(source))
    if not isinstance(source, Iterable) or isinstance(source, Data | IterableDataset | Mapping):
        return False
    if (hasattr(source, "__getitem__") and isinstance(source, Sized)) or is_keras(source, "PyDataset"):
        return False
    if isinstance(source, Iterator):  # the iterators of Python and torch cannot begin again
        return inspect.isfunction(type(source).__iter__) and not type(source).__module__.startswith("torch.")
    return not (holds_arrays(source) or hasattr(type(source), "ncattrs"))


def check_batching(source: Any, data: Data, name: str, is_batch_chosen: bool) -> str:
    """A warning if `data`, which reads `source`, may not have the batches that the user means; else an empty string.

    A list is one of samples. Batches cannot be told from samples that are sequences with a label for each element,
    except that a DataLoader makes lists, where a dataset has tuples.

    Raises:
        OptionsError: If the source looks like `list(loader)`, and no batch size is chosen.
    """
    if isinstance(source, DataLoader) and source.batch_size not in (None, data.batch_size):
        if name != "val_data" and not data.is_full_batch:
            return f"--batch {data.batch_size} replaces the batch_size {source.batch_size} of {name}: give only one"
        return ""
    if isinstance(source, IterableDataset) and not is_batch_chosen:
        is_batched = ends_in_batches(source)
        if is_batched or (is_batched is None and is_web_loader(source)):  # a `WebLoader` need not tell
            return (
                f"nnlo stacks the items of {name} ({type(source).__name__}) as samples: if they are batches, give "
                f"DataLoader({name}, batch_size=None); else give --batch"
            )
    if not isinstance(source, list) or not source or holds_arrays(source) or not _looks_like_batch(source[0]):
        return ""
    message = (
        f"{name} is a list of samples to nnlo, and its items look like batches: give the DataLoader that made them, "
        f"or for samples DataLoader({name}, batch_size=...)"
    )
    is_collated = isinstance(source[0], list)
    if is_collated and not is_batch_chosen:
        raise OptionsError(message)
    return message if is_collated or not is_batch_chosen else ""


def _looks_like_batch(item: Any) -> bool:
    """Whether it consists of several arrays that have the same number of rows, more than one."""
    if not _has_only_arrays(item):
        return False
    lengths = [len(array) if array.ndim else 0 for array in list_arrays(item)]
    return len(lengths) > 1 and min(lengths) == max(lengths) > 1


def names_files(source: Any) -> bool:
    """Whether a source is a path, or a list or tuple of paths."""
    paths = source if isinstance(source, (list, tuple)) and source else [source]
    return all(isinstance(path, (str, os.PathLike)) for path in paths)


def list_own_files(source: Any) -> list[str] | None:
    """The files that a `Data` was given by `set_file_names`; None if it has none, or is no `Data`."""
    if not isinstance(source, Data):
        return None
    return getattr(copy.copy(source), "file_names", None) or None  # a `Data` notes that its `file_names` are read


def _has_only_arrays(part: Any) -> bool:
    if isinstance(part, (tuple, list, Mapping)):
        return bool(part) and all(map(_has_only_arrays, part.values() if isinstance(part, Mapping) else part))
    return is_array(part)


def wrap_loader(loader: DataLoader[Any], batch_size: int | None, name: str) -> Data:
    """The `Data` that makes a loader's batches from its dataset, sampler and `collate_fn`, without its iterator."""
    if isinstance(loader.dataset, IterableDataset):
        stream = IterableData(loader, (loader.batch_size or 1) if batch_size is None else batch_size)
        stream.guesses_batch_size = stream.awaits_batch_size = loader.batch_size is None and batch_size is None
        return stream
    if has_own_batches(loader):
        return _wrap_batch_sampler(loader, batch_size, name)
    batches = loader.batch_sampler
    assert isinstance(batches, BatchSampler)
    dataset = loader.dataset
    sampler: Any = batches.sampler
    size = batches.batch_size if batch_size is None else batch_size
    kind = type(sampler)
    if kind in (SubsetRandomSampler, list, range):
        dataset = Subset(dataset, getattr(sampler, "indices", sampler))
    elif (
        kind not in (SequentialSampler, RandomSampler)
        or getattr(sampler, "replacement", False)
        or not len(sampler) == len(sampler.data_source) == len(dataset)  # type: ignore[arg-type]
    ):
        return DatasetData(dataset, size, loader, sampler=SampledEpochs(BatchSampler(sampler, size, batches.drop_last)))
    data = DatasetData(dataset, size, loader, kind in (RandomSampler, SubsetRandomSampler), batches.drop_last)
    data.is_loaders_subset = dataset is not loader.dataset
    return data


def has_own_batches(source: Any) -> bool:
    """Whether a source is a DataLoader of a map-style dataset whose batches have no size that could be changed."""
    if not isinstance(source, DataLoader) or isinstance(source.dataset, IterableDataset):
        return False
    return type(source.batch_sampler) is not BatchSampler


def check_val_batch(source: Any, val_batch: int | None, name: str = "val_data") -> None:
    """Raises OptionsError if `val_batch` is given for validation data whose batches come ready-made."""
    if val_batch is None:
        return
    is_unbatched = isinstance(source, DataLoader) and source.batch_sampler is None
    if is_unbatched or has_own_batches(source) or yields_batches(source) or is_keras(source, "PyDataset"):
        kind = type(source).__name__
        raise OptionsError(f"--val-batch has no effect, since the {kind} of {name} makes its own batches: drop it")


def _wrap_batch_sampler(loader: DataLoader[Any], batch_size: int | None, name: str) -> Data:
    """The data of a loader whose batch sampler, or with `batch_size=None` whose sampler, yields the batches."""
    batches: Any = loader.sampler if loader.batch_sampler is None else loader.batch_sampler
    size = getattr(batches, "batch_size", None)
    if batch_size not in (None, size):
        raise OptionsError(
            f"--batch {batch_size} has no effect, since the sampler of {name} makes the batches: drop it"
        )
    if not isinstance(size, int):  # an estimate, until the first epoch is drawn
        with isolated_rng(0):
            samples = find_length(loader.dataset)
            count = find_length(batches)
        size = -(-samples // count) if samples and count else DEFAULT_BATCH_SIZE
    return DatasetData(loader.dataset, max(1, size), loader, sampler=SampledEpochs(batches))


def add_sample_weights(data: Data, weights: SampleWeights) -> Data:
    """A copy of `data` whose samples have these weights. Raises OptionsError if they do not fit it."""
    if data.has_sample_weights or isinstance(data, H5Data):
        raise OptionsError(
            "sample_weights: files hold their own weights: drop it, and name them by sample_weights_name"
        )
    if weights.values is not None:
        if not isinstance(data, DatasetData):
            raise OptionsError(
                "sample_weights: the samples of these data have no indices: yield (x, y, weight), and give True"
            )
        dataset = data.dataset.dataset if data.is_loaders_subset else data.dataset
        if len(weights.values) != len(dataset):
            counts = f"{len(weights.values)} numbers, and there are {len(dataset)} samples"
            raise OptionsError(f"sample_weights has {counts}: give one weight for each sample")
        if data.is_loaders_subset:
            weights = SampleWeights(weights.values[to_numpy(data.dataset.indices)])
    data = copy.copy(data)
    data.has_sample_weights = True
    data.weight_source = weights
    return data
