"""Chooses the ranks that share a call of `nnlo.evaluate`, `nnlo.predict` or `nnlo.landscape`, and compares their data.

The ranks divide the rows of one set of data, and all get the whole result. But if rank 0 makes a call by itself, that
call meets the next call of the other ranks, and only the data show the mistake. So different data are refused.

Arrays in memory are compared in full. Datasets, long lists and arrays on disk are compared by their length and a few
samples, since no rank should read all of them. A stream is not compared, since a read may use it up.
"""

from __future__ import annotations

import os
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from numbers import Number
from typing import Any, Literal, NamedTuple, TypeVar

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import ConcatDataset, DataLoader, Dataset, IterableDataset, Subset, TensorDataset

from nnlo.adapter import is_keras
from nnlo.comm import choose_comm
from nnlo.comm.agreement import all_gather_object, raise_on_all, run_and_gather, run_everywhere, run_on_rank_zero
from nnlo.comm.base import Transport
from nnlo.data import Data, names_files
from nnlo.data.arrays.dataset import ArrayDataset, is_table, iterate_items, list_columns
from nnlo.data.arrays.rows import StackedColumns, as_array, is_array_like, take_rows
from nnlo.data.datasets.order_digest import fingerprint, spread_evenly, to_numpy
from nnlo.data.datasets.sharded import ShardedLoader
from nnlo.data.datasets.wrappers import DatasetData
from nnlo.data.lists import resolve_files
from nnlo.data.sources import list_own_files
from nnlo.errors import DataError, OptionsError
from nnlo.io_errors import suppress_unless_io_error
from nnlo.manager.checks import choose_masterless_world
from nnlo.manager.data_probe import compare_samples
from nnlo.manager.sharing import all_gather_tensors
from nnlo.model import user_code
from nnlo.open_loop import OPEN_LOOPS

#: The number of items, rows or places in a file that stand for the rest.
_PLACES = 16
#: A list with more items than this is compared by `_PLACES` of them.
_MOST_ITEMS = 256
#: The bytes that are read at each place of a file.
_PLACE_BYTES = 4096
#: The elements of an array that share a checksum. One changed element still moves it by far more than `_TOLERANCE`.
_BLOCK = 1 << 18
#: Ranks may have computed their data with different rounding.
_TOLERANCE = 1e-5
T = TypeVar("T")


@dataclass(frozen=True)
class OneModel:
    """The ranks of a call in which only rank 0 has a model, as after `MPIManager.train()`."""

    comm: Any

    def share(self, compute: Callable[..., T]) -> T:
        """Call `compute` on rank 0, with the keyword `comm` for that rank alone, and return its result on all ranks."""
        from nnlo.comm.mpi.lifecycle import MPI

        async def run(transport: Transport) -> T:
            own = await run_on_rank_zero(transport, lambda: compute(comm=MPI.COMM_SELF))
            first: T = (await all_gather_tensors(transport, own))[0]
            return first

        return run_everywhere(choose_masterless_world(self.comm), run)


def choose_ranks(call: Literal["evaluate", "predict", "landscape"], comm: Any, model: object, data: Any) -> Any:
    """Return the communicator of the ranks that share the call; None if this process computes all samples by itself.

    By default, all ranks share the call; with `comm`, its ranks do. A process computes by itself if another rank is
    lost, has left the script, or is busy in a custom loop. If only rank 0 has a `model`, the result is a `OneModel`.

    Raises:
        OptionsError: If rank 0 and only some of the others make the call.
    """
    ranks = choose_comm(comm)
    if not hasattr(ranks, "Get_group") or ranks.size == 1:  # no other process is involved
        return ranks
    if comm is None and isinstance(data, ShardedLoader):
        loop = data.get_loop()
        if loop.has_own_weights or loop.absent_ranks:
            return None
    from nnlo.comm.mpi.attendance import Intent, Turnout
    from nnlo.comm.mpi.world import MpiWorld

    world = choose_masterless_world(ranks)
    assert isinstance(world, MpiWorld)
    if any(loop.is_beyond_others() for loop in OPEN_LOOPS) or world.describe_absence():
        return None
    turnout = world.attend(Intent[call.upper()], has_model=model is not None)
    if turnout is Turnout.ALL_WITH_ONE_MODEL:
        return OneModel(ranks)
    return ranks if turnout is Turnout.ALL else None


class _Check(NamedTuple):
    """A number that is the same on all ranks, but for rounding in proportion to `scale`."""

    value: float
    scale: float = 0.0


def require_same_data(comm: Any, data: Any, call: str, reads_datasets: bool = True) -> None:
    """Compare the data that the ranks have passed to the function `call`. Every rank must call this.

    Args:
        data: This rank's data. Nothing is compared if a rank has None, as it may where only rank 0 has a model.
        reads_datasets: False if the call compares the samples of a map-style dataset by itself.

    Raises:
        DataError: On every rank, if the data differ.
    """
    if not hasattr(comm, "Get_group") or comm.size == 1:  # no other process is involved
        return

    async def compare(transport: Transport) -> None:
        if not all(await all_gather_object(transport, data is not None)):
            return
        if rank := await _find_other_rank(transport, data, reads_datasets):
            fault = (
                f"nnlo.{call}: rank {transport.job_ranks[rank]} has other samples than rank {transport.job_ranks[0]}, "
                "and nnlo shards them itself: give every rank the same data, and seed what makes or splits them; "
                "for a call that a rank makes by itself, pass comm=MPI.COMM_SELF"
            )
            await raise_on_all(transport, DataError(fault))

    run_everywhere(choose_masterless_world(comm), compare)


async def _find_other_rank(transport: Transport, data: Any, reads_datasets: bool) -> int:
    """The first rank whose data are not those of rank 0; 0 if there is none."""
    files = data if names_files(data) else list_own_files(data)
    if len(set(await all_gather_object(transport, zlib.crc32(ascii(files).encode())))) > 1:
        # Hosts may keep copies of the same files in different folders.
        return _find_other(await run_and_gather(transport, partial(_check_files, files)))
    if files:
        return 0

    def check() -> list[_Check]:
        with user_code("comparing the data of the ranks"):
            return list(_check_part(data))

    if rank := _find_other(await run_and_gather(transport, check)):
        return rank
    reader = _open_dataset(data) if reads_datasets else None
    if not all(await all_gather_object(transport, reader is not None)):
        return 0
    assert reader is not None
    try:
        return await compare_samples(transport, reader, type(reader.dataset).__name__)
    finally:
        reader.close_files()


def _find_other(by_rank: Sequence[Sequence[Sequence[float]]]) -> int:
    first = by_rank[0]
    for rank, checks in enumerate(by_rank):
        if len(checks) != len(first):
            return rank
        for (value, scale), (first_value, _) in zip(checks, first, strict=True):
            if abs(value - first_value) > _TOLERANCE * scale:
                return rank
    return 0


def _check_files(files: Any) -> list[_Check]:
    """The size of each file, and some of its bytes."""
    checks = []
    for file in resolve_files(files, "data") if files else []:
        if not os.path.isfile(file):  # a name for the user's own `load_data`
            checks.append(_Check(zlib.crc32(os.fsencode(os.path.basename(file)))))
            continue
        size = os.path.getsize(file)
        checks.append(_Check(size))
        with open(file, "rb") as stream:
            for place in spread_evenly(max(1, size - _PLACE_BYTES + 1), _PLACES).tolist():
                stream.seek(place)
                checks.append(_Check(zlib.crc32(stream.read(_PLACE_BYTES))))
    return checks


def _check_part(part: Any) -> Iterator[_Check]:
    """The numbers that stand for the data or a part of them. No sample of a user's dataset is read."""
    if isinstance(part, (tuple, list, range)) and all(isinstance(item, Number) for item in part):
        yield from _check_array(np.array(part))
    elif (inner := _list_inner_parts(part)) is not None:
        yield _Check(len(inner))
        for position in spread_evenly(len(inner), _PLACES).tolist() if len(inner) > _MOST_ITEMS else range(len(inner)):
            yield from _check_part(inner[position])
    elif isinstance(part, Tensor) and (part.layout is not torch.strided or part.is_nested or part.is_quantized):
        yield _Check(part.numel())
    elif is_array_like(part) and getattr(part, "shape", None) != ():
        yield from _check_array(part)
    else:
        yield _Check(len(part) if _is_dataset(part) else 0)
        if not isinstance(part, (Dataset, Data)):  # whose attributes may depend on the rank
            yield from _check_sample(part)


def _list_inner_parts(part: Any) -> Sequence[Any] | None:
    """What a container of arrays, samples or datasets holds; None for any other object."""
    if isinstance(part, DataLoader):
        return [part.dataset, part.sampler] if type(part.sampler) in (list, range) else [part.dataset]
    if isinstance(part, DatasetData):
        return [part.dataset]
    if isinstance(part, Subset):
        return [part.dataset, np.array(part.indices)]
    if isinstance(part, ConcatDataset):
        return part.datasets
    if isinstance(part, TensorDataset):
        return part.tensors
    if isinstance(part, ArrayDataset):
        return [part.arrays]
    if isinstance(part, StackedColumns):
        return part.columns
    if isinstance(part, Mapping) or is_table(part):
        items = iterate_items(part) if isinstance(part, Mapping) else list_columns(part)
        return [item for _, item in sorted(items, key=lambda pair: str(pair[0]))]
    return part if isinstance(part, (tuple, list)) else None


def _check_array(part: Any) -> Iterator[_Check]:
    try:
        array = as_array(part, "data")
    except OptionsError:  # the call reports it, if it uses this array
        return
    yield _Check(len(array))
    is_numpy = isinstance(array, np.ndarray) and array.dtype.kind in "biufc" and not isinstance(array, np.memmap)
    if not (is_numpy or isinstance(array, Tensor)):
        with suppress_unless_io_error("reading the data"):  # likewise
            yield from _check_sample(take_rows(array, spread_evenly(len(array), _PLACES)))
        return
    rows = max(1, _BLOCK * len(array) // max(1, int(np.prod(array.shape))))
    weights = np.empty(0)  # random, so that a change of the order moves the checksum too
    for start in range(0, len(array), rows):
        block = array[start : start + rows]
        block = np.ma.filled(block, 0) if is_numpy else to_numpy(block)
        values = np.nan_to_num(np.real(block).astype(np.float64).ravel(), copy=False, posinf=0, neginf=0)
        if len(weights) < len(values):
            weights = np.random.default_rng(0).standard_normal(len(values))
        yield _Check(float((values * weights[: len(values)]).sum()), float(np.square(values).sum() ** 0.5))


def _check_sample(sample: Any) -> Iterator[_Check]:
    return (_Check(number, abs(number)) for number in fingerprint(sample))


def _is_dataset(part: Any) -> bool:
    """Whether an object is a map-style dataset. A PyDataset has batches, which it may have shuffled."""
    if isinstance(part, (str, bytes, IterableDataset)) or is_keras(part, "PyDataset") or is_array_like(part):
        return False
    return hasattr(type(part), "__getitem__") and hasattr(type(part), "__len__")


def _open_dataset(data: Any) -> DatasetData | None:
    """A reader of the samples if the data are a map-style dataset with samples, or a loader of one."""
    loader = data if isinstance(data, DataLoader) else None
    dataset: Any = data if loader is None else loader.dataset
    if not _is_dataset(dataset) or isinstance(dataset, (tuple, list, Mapping, TensorDataset)) or not len(dataset):
        return None
    return DatasetData(dataset, 1, loader if loader is not None and loader.worker_init_fn else None)
