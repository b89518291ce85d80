"""Notes which rows of which files a training holds out, so that a later training can recognize trained rows."""

from __future__ import annotations

import copy
import hashlib
import os
from collections.abc import Iterable, Sequence
from typing import Any, TypeAlias

import numpy as np

from nnlo.data.base import Data, split_batch
from nnlo.data.datasets.order_digest import to_numpy
from nnlo.data.datasets.wrappers import DatasetData
from nnlo.data.h5 import H5Data
from nnlo.data.index import SampleIndex
from nnlo.data.plan import TrainingDataPlan
from nnlo.io_errors import suppress_unless_io_error
from nnlo.tensors.structure import list_arrays

#: What a provenance stores of one file; see `describe_files`.
FileEntry: TypeAlias = dict[str, Any]
#: Of a longer list, only so many files are noted.
_MOST_FILES = 32
#: Data are recognized by the features of their first rows, which stay the same when rows are appended.
_LEAST_ROWS = 4
_MOST_ROWS = 16
_FIRST_BYTES = 64 << 10
#: A file that the user's code reads is recognized by its bytes at so many places.
_PLACES = 16
_PLACE_BYTES = 1 << 10


def describe_files(data: Data, plan: TrainingDataPlan, earlier: Sequence[FileEntry]) -> list[FileEntry]:
    """An entry for each of some training files, or one for a dataset. No code of the user's is run.

    Args:
        data: The training data.
        plan: Their plan.
        earlier: The result for an earlier training, whose files are included if they are listed again.

    Returns:
        For each file, the number of its `rows` and of those that are `trained`, and digests of its `name`, its `path`,
        its `content`, its `place` in the list and its `held_out` rows. Those that do not apply or cannot be told are
        None.
    """
    if isinstance(data, DatasetData) and not data.sampler:
        samples = len(data.dataset)
        entry: FileEntry = {
            "name": _digest([samples]),
            "path": None,
            "content": _digest_arrays(data),
            "place": _digest([samples]),
            "rows": samples,
            "trained": samples - _count_rows(plan.held_out, 0),
            "held_out": _digest_held_out(plan, 0),
        }
        return [entry]
    index = plan.index
    if plan.source is None or index is None:
        return []
    reader = copy.copy(plan.source.data)
    first_rows = _count_first_rows(plan.source.sample.bytes_per_sample)
    names = [_digest([os.path.basename(file)]) for file in index.files]
    # By the digests of the names, so that two lists tend to choose the same of their common files.
    numbers = sorted(range(len(names)), key=names.__getitem__)
    earlier_names = {entry["name"] for entry in earlier}
    listed_again = [number for number in numbers[_MOST_FILES:] if names[number] in earlier_names]
    entries = []
    for number in numbers[:_MOST_FILES] + listed_again[:_MOST_FILES]:
        trained = _count_rows(index, number)
        samples = trained + _count_rows(plan.held_out, number)
        if not samples:
            continue
        end = index.ends[number] + (plan.held_out.ends[number] if plan.held_out else 0)
        entry = {
            "name": names[number],
            "path": _digest_path(reader, index.files[number]),
            "content": _digest_file(reader, index.files[number], samples, first_rows),
            "place": _digest([(number, samples, end)]),
            "rows": samples,
            "trained": trained,
            "held_out": _digest_held_out(plan, number),
        }
        entries.append(entry)
    return entries


def find_resplit_files(earlier: Sequence[FileEntry], current: Sequence[FileEntry]) -> list[tuple[FileEntry, FileEntry]]:
    """The earlier and the current entry of each file that was trained on, and of which other rows are now held out."""
    resplit = []
    for entry in current:
        same = [old for old in earlier if _is_same_file(old, entry)]
        trained = [old for old in same if old["trained"]]
        is_split_alike = any(old["held_out"] == entry["held_out"] for old in same)  # a list may hold copies of a file
        if entry["held_out"] and trained and not is_split_alike:
            resplit.append((trained[0], entry))
    return resplit


def has_same(first: FileEntry, second: FileEntry, key: str) -> bool:
    """Whether two entries have this digest, and agree in it."""
    return bool(first[key] and first[key] == second[key])


def is_plain_h5(data: Data) -> bool:
    """Whether these are HDF5 files that no code of the user's reads."""
    return type(data) is H5Data and not data.applies_functions()


def _is_same_file(first: FileEntry, second: FileEntry) -> bool:
    if has_same(first, second, "path"):  # the file may have been edited since
        return True
    if first["content"] and second["content"]:
        return has_same(first, second, "content")
    return has_same(first, second, "name") and has_same(first, second, "rows")


def _count_rows(index: SampleIndex | None, number: int) -> int:
    if index is None:
        return 0
    return index.ends[number] - (index.ends[number - 1] if number else 0)


def _count_first_rows(sample_bytes: int) -> int:
    return min(_MOST_ROWS, max(_LEAST_ROWS, _FIRST_BYTES // max(1, sample_bytes)))


def _digest_held_out(plan: TrainingDataPlan, number: int) -> str | None:
    if plan.held_out is None or not _count_rows(plan.held_out, number):
        return None
    return _digest([np.array(plan.held_out.spans(number), np.int64).tobytes()])


def _digest_arrays(data: DatasetData) -> str | None:
    if not data.indexes_arrays or data.takes_batches:
        return None
    with suppress_unless_io_error("--train-data"):  # numpy lacks some types of torch
        first_sample = list_arrays(data.read_batch(np.arange(1)))
        sample_bytes = sum(to_numpy(array).nbytes for array in first_sample)
        rows = np.arange(min(_count_first_rows(sample_bytes), len(data.dataset)))
        features, _ = split_batch(data.read_batch(rows))
        return _digest_features(features)
    return None


def _digest_path(data: Data, file: str) -> str | None:
    """With the name of the features, since a file may hold several sets of samples."""
    if not os.path.exists(file):  # a subclass may look up the same name in another folder
        return None
    return _digest([os.path.abspath(file), getattr(data, "features_name", None)])


def _digest_file(data: Data, file: str, samples: int, first_rows: int) -> str | None:
    with suppress_unless_io_error(file):  # a subclass of `Data` may have names that are no files
        if is_plain_h5(data):
            features, _ = data.read_spans(file, [(0, min(first_rows, samples))])
            return _digest_features(features)
        return _digest([samples, getattr(data, "features_name", None), *_read_places(file)])
    return None


def _read_places(file: str) -> list[bytes]:
    size = os.path.getsize(file)
    pieces = []
    with open(file, "rb", buffering=0) as stream:
        for place in range(_PLACES):
            stream.seek(place * size // _PLACES)
            pieces.append(stream.read(_PLACE_BYTES))
    return pieces


def _digest_features(features: Any) -> str | None:
    """The same for the same numbers, whatever their type; None if all rows are alike, as blank images are."""
    with np.errstate(all="ignore"):
        arrays = [np.real(to_numpy(array)).astype(np.float32) for array in list_arrays(features)]
    if all((array == array[0]).all() for array in arrays):
        return None
    return _digest(array.tobytes() for array in arrays)


def _digest(parts: Iterable[object]) -> str:
    digest = hashlib.sha256()
    for part in parts:
        digest.update(part if isinstance(part, bytes) else ascii(part).encode())
    return digest.hexdigest()[:12]
