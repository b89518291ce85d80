"""Keeps the samples that a model's weights were trained on out of its validation.

A training notes which rows of which files it holds out (`describe_files`). A later job takes the split of its weights
over (`keep_split`), and holds out the same rows of the files that it recognizes. Where that is not possible, as for a
file that was trained on whole, `refuse_trained_rows` ends the job. Arrays are recognized by their first rows, files by
their first rows or their paths, and a `Dataset` by its length and a few samples, or by its first sample. A pretraining
without labels does not count for a job that has labels.

The entry "split" of a provenance lists, as "files", what all trainings of the weights have read. A dataset counts as
one file. Each entry of that list has:

- `name`, `path`, `content`: digests by which the file is recognized; None if they do not apply or cannot be told.
- `rows`, `trained`, `classes`: the number of its samples, the number that were trained on, and the option `classes`.
- `held_out`: a digest of the rows that were held out; None if there were none.
- `share`, `stream`: with `--train-split`, its value and the file's `FileSplit.stream`; otherwise None.
- `unlabelled_parts`: optional, and only if a sample has nothing that nnlo takes for labels: the number of its parts.
- `data`: optional, and only for a dataset: its fingerprint; empty if none was taken.
"""

from __future__ import annotations

import copy
import hashlib
import os
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Any, TypeAlias

import numpy as np

from nnlo.comm.agreement import run_and_broadcast
from nnlo.comm.base import Transport
from nnlo.data.base import Data, are_empty_labels, split_batch
from nnlo.data.datasets.order_digest import to_numpy
from nnlo.data.datasets.wrappers import DatasetData
from nnlo.data.fold import Fold
from nnlo.data.h5 import H5Data
from nnlo.data.index import SampleIndex
from nnlo.data.partition import find_stream, parse_classes
from nnlo.data.plan import ProbeBatch, TrainingDataPlan
from nnlo.data.split import FileSplit
from nnlo.errors import OptionsError
from nnlo.io_errors import suppress_unless_io_error
from nnlo.migrations.held_out import upgrade_split
from nnlo.storage.provenance import DataFingerprint, Provenance, has_other_samples
from nnlo.tensors.structure import find_label_key, is_array, list_arrays, list_non_tensors
from nnlo.training.plan.job_plan import JobPlan

_NEW_SAMPLES = "validate on new samples with --val-data instead"
#: What a provenance stores of one file.
FileEntry: TypeAlias = dict[str, Any]
#: A run without a split reads the first rows of only so many files. The others are known by their paths and names.
_MOST_READ_FILES = 32
#: Data are recognized by the features of their first rows, which stay the same when rows are appended.
_LEAST_ROWS = 4
_MOST_ROWS = 16
_FIRST_BYTES = 64 << 10
#: A file that the user's code reads is recognized by its bytes at so many places.
_PLACES = 16
_PLACE_BYTES = 1 << 10


async def keep_split(transport: Transport, read: Callable[[], Provenance | None]) -> dict[str, Any]:
    """Return the split of the job's weights, whose provenance rank 0 gets from `read`. Every rank must call this."""

    def read_split() -> dict[str, Any]:
        provenance = read() or {}
        if "split" not in provenance:
            return {}
        return upgrade_split(provenance["split"], digest) | {"data": provenance.get("data")}

    return dict(await run_and_broadcast(transport, read_split))


def refuse_trained_rows(
    job: JobPlan, files: Sequence[FileEntry], plan: TrainingDataPlan, fingerprints: Iterable[DataFingerprint]
) -> None:
    """Raise OptionsError if a job holds out samples that its weights were trained on.

    `fingerprints` are of this job's data, in each form that the last training may have stored; read only if needed.
    """
    earlier = job.earlier_split
    held_out = plan.held_out.samples if plan.held_out else 0
    if not earlier.get("files"):  # as from a custom loop, a stream, or version 0.10.0
        resumes_fold = isinstance(job.config.train_split, Fold) and job.earlier.stored_digest is not None
        share = None if resumes_fold else job.config.train_split
        is_split_alike = (earlier["share"], earlier["is_of_files"]) == (share, bool(job.train_files))
        if not is_split_alike and _has_same_samples(earlier, fingerprints, default=earlier["held_out"] == held_out):
            raise _make_error(job, earlier, f"give --train-split {earlier['share']} and the same form of the data")
        return
    # With no further part than a pretraining without labels, this job scores just what that has trained.
    parts = _count_parts(plan.sample) if plan.sample else 0
    trained = [old for old in earlier["files"] if old.get("unlabelled_parts", parts) >= parts]
    resplit = _find_resplit_files(trained, files)
    certain = [pair for pair in resplit if _has_same(*pair, "content") or _has_same(*pair, "path")]
    # Otherwise only a name or a length agrees, which is common among the data of a pretraining without a split.
    if resplit and not certain:
        fingerprints = list(fingerprints)
        certain = [(old, new) for old, new in resplit if _may_be_same_data(old, new, earlier, fingerprints)]
    if certain:
        old, new = certain[0]
        raise _make_error(job, old, _advise(old, new))
    if not (earlier["is_of_files"] or job.train_files) and files and trained:
        old, new = trained[0], files[0]
        if old["name"] != new["name"] and _has_common_class(old, new) and _begins_alike(earlier, fingerprints):
            raise _make_error(job, old, _advise(old, new))


def _may_be_same_data(
    old: FileEntry, new: FileEntry, earlier: Provenance, fingerprints: Sequence[DataFingerprint]
) -> bool:
    """Whether two entries of one name and length have the same samples. In doubt, they do if `old` was split."""
    was_split = bool(old["held_out"])
    if "data" not in old:
        return _has_same_samples(earlier, fingerprints, default=was_split)
    if was_split and bool(old["content"]) != bool(new["content"]):  # arrays are read at other places than a `Dataset`
        return True
    if not (was_split and old["data"] and old["data"][0][0] is not None):
        return _has_same_samples(old, fingerprints, default=was_split)

    def is_same(part: slice) -> bool:
        saved, *current = ([sample[part] for sample in samples] for samples in (old["data"], *fingerprints))
        return _has_same_samples({"data": saved}, current, default=True)

    # The same samples may have new labels, or their features another transform.
    features, labels = slice(1), slice(1, None)
    has_labels = any(sample[labels] != old["data"][0][labels] for sample in old["data"])
    return is_same(features) or (has_labels and is_same(labels))


def _begins_alike(earlier: Provenance, fingerprints: Iterable[DataFingerprint]) -> bool:
    """Whether a `Dataset` has the first sample of the last training's, as it does if it has only grown or shrunk."""
    saved = earlier["data"]
    if not saved or None in saved[0] or saved[0] in saved[1:]:  # a random or a blank sample proves nothing
        return False
    return any(current and current[0] == saved[0] for current in fingerprints)


def _has_same_samples(earlier: Provenance, fingerprints: Iterable[DataFingerprint], default: bool) -> bool:
    """Whether any of the fingerprints matches the stored fingerprint; `default` if there are none to compare."""
    saved = earlier["data"]
    if not saved:
        return default
    matches = [not has_other_samples(saved, current) for current in fingerprints if len(current) == len(saved)]
    return any(matches) if matches else default


def _advise(old: FileEntry, new: FileEntry) -> str:
    """How to hold out the rows of a file that an earlier `--train-split` has held out."""
    if old["classes"] != new["classes"]:
        return f"give --classes {old['classes']}" if old["classes"] else "drop --classes"
    if old["rows"] != new["rows"]:
        further = ", and further rows in a file of their own" if new["path"] else ""
        return f"give the {old['rows']} rows of that training as they were{further}"
    if old["share"] != new["share"]:
        return f"give --train-split {old['share']}"
    if old["stream"] is None:
        return "list all files of that training first, in the same order"
    return "give the data of that training in the same form"


def _make_error(job: JobPlan, old: Provenance, advice: str) -> OptionsError:
    """`old` is the earlier split, or its entry for a file. `advice` is used only if both runs have `--train-split`."""
    is_fold = isinstance(job.config.train_split, Fold)
    if not old["held_out"] and not old["share"]:
        cause = "were trained on all rows of some of these data"
    elif not old["share"]:
        cause = "were trained on some of these data, in the folds of a search"
    else:
        cause = "were trained on some of these data with another split"
    remedy = f"{advice}, or {_NEW_SAMPLES}" if old["share"] and not is_fold else _NEW_SAMPLES
    flag = "--n-fold" if is_fold else "--train-split"
    return OptionsError(f"{flag}: the weights {cause}, so trained samples would be scored: {remedy}")


def find_kept_splits(job: JobPlan, data: Data, index: SampleIndex) -> list[FileSplit | None]:
    """For each file, the split that an earlier training of the weights has made. An evaluation takes any share."""
    earlier = _Catalog(job.earlier_split["files"])

    def find(entry: FileEntry) -> FileSplit | None:
        for old in earlier.find_similar(entry):
            is_alike = old["rows"] == entry["rows"] and old["classes"] == entry["classes"]
            if is_alike and old["stream"] is not None and (old["share"] == job.config.train_split or not job.trains):
                return FileSplit(old["stream"], old["trained"])
        return None

    return [find(entry) for entry in _identify_files(job, data, index, len(index.files))]


def describe_files(job: JobPlan, plan: TrainingDataPlan) -> list[FileEntry]:
    """An entry for each training file, or one for a dataset. No code of the user's is run.

    Unless the job `identifies_files`, they have no "content", and are known by their paths and names.
    """
    data = plan.source.data if plan.source else job.data
    held_out = plan.held_out
    trained = plan.index
    if trained is None:
        return []
    ends = np.add(trained.ends, held_out.ends if held_out else 0).tolist()
    whole = SampleIndex(trained.files, tuple(ends), real_paths=trained.real_paths)
    most_read = len(whole.files) if held_out else _MOST_READ_FILES
    entries = _identify_files(job, data, whole, most_read if job.identifies_files else 0)
    share = None if isinstance(job.config.train_split, Fold) else job.config.train_split
    unlabelled = {"unlabelled_parts": _count_parts(plan.sample)} if plan.sample and _lacks_labels(plan.sample) else {}
    for number, entry in enumerate(entries):
        entry |= unlabelled
        entry["trained"] = _count_rows(trained, number)
        entry["held_out"] = None
        if held_out is not None and _count_rows(held_out, number):
            entry["held_out"] = digest([np.array(held_out.spans(number), np.int64).tobytes()])
        entry["share"] = share
        entry["stream"] = find_stream(held_out, number) if held_out and share else None
    return entries


def _count_parts(sample: ProbeBatch) -> int:
    """Count a sample's arrays, without copies of the first as in (x, x). All other values are one more part."""
    batch = sample.x, None if are_empty_labels(sample.y) else sample.y
    arrays = list_arrays(batch)
    copies = sum(_is_copy(array, arrays[0]) for array in arrays[1:])
    return len(arrays) - copies + any(not is_array(value) for value in list_non_tensors(batch))


def _is_copy(array: Any, original: Any) -> bool:
    with suppress(RuntimeError, TypeError):  # numpy lacks some kinds of tensors
        if array.shape == original.shape:
            values = to_numpy(array)
            # Blank images equal their blank masks.
            return np.array_equal(values, to_numpy(original)) and bool((values != values.ravel()[:1]).any())
    return False


def _lacks_labels(sample: ProbeBatch) -> bool:
    if _count_parts(sample) == 1:
        return True
    ends_with_labels = type(sample.x) in (list, tuple)
    return (sample.y is None or are_empty_labels(sample.y)) and not (ends_with_labels or find_label_key(sample.x))


def merge_files(current: Sequence[FileEntry], earlier: Sequence[FileEntry]) -> list[FileEntry]:
    """Join the file entries of a training with the entries of earlier trainings, without repeating an entry."""
    merged: dict[tuple[Any, ...], FileEntry] = {}
    for entry in (*current, *earlier):
        key = entry["content"] or entry["path"], entry["name"], entry["rows"], entry["classes"], entry["held_out"]
        if entry["rows"]:
            merged.setdefault((*key, str(entry.get("data")), entry.get("unlabelled_parts")), entry)
    return list(merged.values())


def _find_resplit_files(
    earlier: Sequence[FileEntry], current: Sequence[FileEntry]
) -> list[tuple[FileEntry, FileEntry]]:
    """Find the trained files in which other rows are now held out; returns their earlier and current entries."""
    catalog = _Catalog(current)
    resplit = []
    for old in earlier:
        same = [entry for entry in catalog.find_similar(old) if _is_same_file(old, entry)]
        validated = [entry for entry in same if entry["held_out"] and _has_common_class(old, entry)]
        is_split_alike = any(old["held_out"] == entry["held_out"] for entry in validated)  # a file may have copies
        if old["trained"] and validated and not is_split_alike:
            resplit.append((old, validated[0]))
    return resplit


class _Catalog:
    """Finds files in a list of entries, which may be long."""

    def __init__(self, entries: Iterable[FileEntry]) -> None:
        self._entries: defaultdict[tuple[Any, ...], list[FileEntry]] = defaultdict(list)
        for entry in entries:
            for key in self._list_keys(entry):
                self._entries[key].append(entry)

    def find_similar(self, entry: FileEntry) -> Iterator[FileEntry]:
        """The entries that may be of the same file, the likeliest first."""
        for key in self._list_keys(entry):
            yield from self._entries.get(key, ())

    @staticmethod
    def _list_keys(entry: FileEntry) -> list[tuple[Any, ...]]:
        clues = (("content", "path"), ("content", "name"), ("content",), ("path",), ("name", "rows"))
        keys = [(names, *(entry[name] for name in names)) for names in clues]
        return [key for key in keys if None not in key]


def _identify_files(job: JobPlan, data: Data, index: SampleIndex, most_read: int) -> list[FileEntry]:
    """The parts of the entries that do not depend on the split. The first `most_read` files get a "content"."""
    classes = job.config.data_loading.classes
    if isinstance(data, DatasetData):
        name = digest([len(data.dataset)])
        return [
            {"name": name, "path": None, "content": _digest_arrays(data), "rows": index.samples, "classes": classes}
        ]
    contents = data.schema.contents if data.schema else {}
    reader = copy.copy(data)
    reader.schema = None  # as in the inspection
    entries = []
    for number, file in enumerate(index.files):
        rows = _count_rows(index, number)
        content = None
        if rows and number < most_read:
            content = contents[file] if file in contents else digest_file(reader, file, rows)
        path = None
        if is_plain_h5(reader) or os.path.exists(file):  # a subclass may look up the same name in another folder
            # With the name of the features, since a file may hold several sets of samples.
            path = digest([os.path.abspath(file), getattr(reader, "features_name", None)])
        name = digest([os.path.basename(file)])
        entries.append({"name": name, "path": path, "content": content, "rows": rows, "classes": classes})
    return entries


def _has_common_class(first: FileEntry, second: FileEntry) -> bool:
    """Whether the option `classes` of two entries may select the same sample."""
    if not (first["classes"] and second["classes"]):
        return True
    return not set(parse_classes(first["classes"])).isdisjoint(parse_classes(second["classes"]))


def _has_same(first: FileEntry, second: FileEntry, key: str) -> bool:
    """Whether two entries have this digest, and agree in it."""
    return bool(first[key] and first[key] == second[key])


def is_plain_h5(data: Data) -> bool:
    """Whether these are HDF5 files that no code of the user's reads."""
    return type(data) is H5Data and not data.applies_functions()


def _is_same_file(first: FileEntry, second: FileEntry) -> bool:
    if _has_same(first, second, "path"):  # the file may have been edited since
        return True
    if first["content"] and second["content"]:
        return _has_same(first, second, "content")
    return _has_same(first, second, "name") and _has_same(first, second, "rows")


def _count_rows(index: SampleIndex, number: int) -> int:
    return index.ends[number] - (index.ends[number - 1] if number else 0)


def _count_first_rows(sample_bytes: int) -> int:
    return min(_MOST_ROWS, max(_LEAST_ROWS, _FIRST_BYTES // max(1, sample_bytes)))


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


def digest_file(data: Data, file: str, samples: int) -> str | None:
    """The "content" of a file that has samples."""
    with suppress_unless_io_error(file):  # a subclass of `Data` may have names that are no files
        if is_plain_h5(data):
            first_rows = _count_first_rows(ProbeBatch(*data.read_spans(file, [(0, 1)])).bytes_per_sample)
            features, _ = data.read_spans(file, [(0, first_rows)])
            return _digest_features(features)
        size = os.path.getsize(file)
        pieces = []
        with open(file, "rb", buffering=0) as stream:
            for place in range(_PLACES):
                stream.seek(place * size // _PLACES)
                pieces.append(stream.read(_PLACE_BYTES))
        return digest([samples, getattr(data, "features_name", None), *pieces])
    return None


def _digest_features(features: Any) -> str | None:
    """The same for the same numbers, whatever their type; None if all rows are alike, as blank images are."""
    with np.errstate(all="ignore"):
        arrays = [np.real(to_numpy(array)).astype(np.float32) for array in list_arrays(features)]
    if all((array == array[0]).all() for array in arrays):
        return None
    return digest(array.tobytes() for array in arrays)


def digest(parts: Iterable[object]) -> str:
    """A short text that differs for other parts."""
    hashed = hashlib.sha256()
    for part in parts:
        hashed.update(part if isinstance(part, bytes) else ascii(part).encode())
    return hashed.hexdigest()[:12]
