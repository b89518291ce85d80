"""`Data`, the base class of all data sources, and helpers for its arrays."""

from __future__ import annotations

import math
import time
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, TypeAlias

import numpy as np

from nnlo.data.cache import CacheSettings
from nnlo.errors import DataError, OptionsError
from nnlo.logs import LOG

Array: TypeAlias = "np.ndarray[Any, Any]"
Arrays: TypeAlias = "Array | list[Array]"
#: The rows [start, stop) of a file.
Span: TypeAlias = "tuple[int, int]"
#: Seconds that a generator's samples may be counted before the user is told why nothing happens.
PATIENCE = 10.0


class Data:
    """Samples that are read from files or made by a generator of your own.

    Override `load_data(file) -> (x, y)`, and nnlo shards and shuffles the samples and batches them.
    Override `generate_data()` instead to make the batches yourself. If it reads `self.file_names`, each
    worker finds its own share of the files there. If it reads no files, every worker runs the whole
    generator but trains only on its share of the batches: batch k belongs to worker k mod `num_workers`.
    With `shards_itself = True` each worker trains on everything that its own copy yields. A run that
    resumes within an epoch runs the generator from the start of that epoch and skips the batches that
    were already trained on; with another number of workers, the epoch starts over.

    Draw random numbers in these methods from numpy or from a random generator of your own, not from
    torch's global one: the methods run concurrently with training, which draws dropout masks from it.
    Files that fit into memory are read once, so `load_data` augments them once: do that in the model's
    `forward()` if each epoch should have samples of its own.

    Arrays have the samples along axis 0; a model with several inputs or outputs takes lists of arrays.
    Row i of `x` and row i of `y` are the same sample.

    batch_size: samples in a batch of one worker.
    cache: a folder into which the listed files are copied before training, once on each host; the copies
    are deleted when the run ends. None for the environment's DATA_CACHE.
    copy_command: copies one file there, for example "cp {} {}". None for the environment's
    DATA_COPY_COMMAND; if that is not set either, Python copies the files.
    """

    shards_itself = False
    #: Whether samples that cannot be read are left out, so that the others of their shuffle block can be used.
    skips = False
    #: Shuffle blocks to read ahead, beyond the one in use; each of them takes up memory.
    preloading = 0

    def __init__(self, batch_size: int, cache: str | Path | None = None, copy_command: str | None = None) -> None:
        if not isinstance(batch_size, (int, np.integer)) or batch_size < 1:
            raise OptionsError(f"--batch must be at least 1, not {batch_size!r}")
        self.batch_size = int(batch_size)
        self.cached = CacheSettings.of(cache, copy_command)
        self.num_workers = 1
        self.reads_files = self.reads_worker = False
        self._worker = 0
        self._file_names: list[str] = []

    @property
    def worker(self) -> int:
        """The number of the worker that this rank is, from 0."""
        self.reads_worker = True
        return self._worker

    @worker.setter
    def worker(self, number: int) -> None:
        self._worker = number

    @property
    def file_names(self) -> list[str]:
        """The files that this rank reads."""
        self.reads_files = True
        return self._file_names

    @file_names.setter
    def file_names(self, names: Sequence[str]) -> None:
        self._file_names = list(names)

    def load_data(self, file: str) -> tuple[Arrays, Arrays]:
        """All samples of one file, as (x, y)."""
        raise OptionsError(f"{type(self).__name__} overrides neither load_data nor generate_data: define one of them")

    def count_data(self) -> int:
        """The number of samples in an epoch of `generate_data`. Override it if counting is cheaper than reading."""
        if self.makes_batches:
            return self._count_batches()
        return sum(self.count_file(file) for file in self.file_names)

    def _count_batches(self) -> int:
        samples, due = 0, time.monotonic() + PATIENCE
        for _, y in self.checked_batches():
            samples += rows(y)
            if time.monotonic() > due:
                due = math.inf
                LOG.warning(
                    "counting the samples of generate_data() takes long, %d so far: it must return after one epoch; "
                    "with a count_data(), they need not be counted", samples,
                )  # fmt: skip
        return samples

    def generate_data(self) -> Iterator[tuple[Arrays, Arrays]]:
        """Yield one epoch of (x, y) batches; by default the samples of `file_names`, in order."""
        left: tuple[Arrays, Arrays] | None = None
        for file in self.file_names:
            loaded = self._load(file)
            x, y = loaded if left is None else (joined([left[0], loaded[0]]), joined([left[1], loaded[1]]))
            whole = rows(y) // self.batch_size * self.batch_size
            for start in range(0, whole, self.batch_size):
                yield part(x, start, start + self.batch_size), part(y, start, start + self.batch_size)
            left = part(x, whole, rows(y)), part(y, whole, rows(y))
        if left is not None and rows(left[1]):
            yield left

    @property
    def makes_batches(self) -> bool:
        """Whether a subclass overrides `generate_data`, so that batches cannot be dealt to workers by number."""
        return type(self).generate_data is not Data.generate_data

    def checked_batches(self) -> Iterator[tuple[Arrays, Arrays]]:
        """One epoch of `generate_data`. Raises DataError for anything that is not an (x, y) batch."""
        what = f"generate_data() of {type(self).__name__}"
        batches = self.generate_data()
        if not isinstance(batches, Iterable):
            raise DataError(f"{what} returns {type(batches).__name__}: it must yield (x, y) batches")
        for batch in batches:
            yield checked_pair(what, batch)

    @property
    def whole_files(self) -> bool:
        """Whether reading any part of a file means loading all of it."""
        return True

    def inspect_file(self, file: str) -> tuple[int, str]:
        """The number of samples in one file, and the form of one sample, which should be the same in all files."""
        x, y = self._load(file)
        return rows(y), form([*as_list(x), *as_list(y)])

    def chunk_rows(self, file: str) -> int:
        """The number of consecutive rows of a file that are stored together, and so are best read together."""
        return 1

    def count_file(self, file: str) -> int:
        """The number of samples in one file."""
        return self.inspect_file(file)[0]

    def read_rows(self, file: str, start: int, stop: int | None) -> tuple[Arrays, Arrays]:
        """Samples [start, stop) of one file."""
        x, y = self._load(file)
        return part(x, start, stop), part(y, start, stop)

    def fill_rows(self, file: str, start: int, stop: int, x: Arrays, y: Arrays) -> None:
        """Read samples [start, stop) of one file into `x` and `y`, which have `stop - start` rows."""
        for arrays, into in zip(self.read_rows(file, start, stop), (x, y), strict=True):
            put(file, arrays, into)

    def read_spans(self, file: str, spans: Sequence[Span]) -> tuple[Arrays, Arrays]:
        """The samples of several spans of one file, concatenated."""
        if self.whole_files:
            x, y = self._load(file)
            return joined([part(x, *span) for span in spans]), joined([part(y, *span) for span in spans])
        pairs = [self.read_rows(file, *span) for span in spans]
        return joined([x for x, _ in pairs]), joined([y for _, y in pairs])

    def read_labels(self, file: str, spans: Sequence[Span]) -> Arrays:
        """The labels of several spans of one file, concatenated."""
        return self.read_spans(file, spans)[1]

    def fill_spans(self, file: str, spans: Sequence[Span], x: Arrays, y: Arrays) -> None:
        """Read several spans of one file into `x` and `y`, which have a row for each sample."""
        if self.whole_files and len(spans) > 1:
            for arrays, into in zip(self.read_spans(file, spans), (x, y), strict=True):
                put(file, arrays, into)
            return
        at = 0
        for start, stop in spans:
            until = at + stop - start
            self.fill_rows(file, start, stop, part(x, at, until), part(y, at, until))
            at = until

    def close_files(self) -> None:
        """Close the files that this object and its copies keep open. This object opens them again when needed."""

    def _load(self, file: str) -> tuple[Arrays, Arrays]:
        return checked_pair(file, self.load_data(file))


def as_list(arrays: Arrays) -> list[Array]:
    return list(arrays) if isinstance(arrays, (list, tuple)) else [arrays]


def rows(arrays: Arrays) -> int:
    """The number of samples."""
    return len(as_list(arrays)[0])


def part(arrays: Arrays, start: int, stop: int | None) -> Arrays:
    """The samples [start, stop)."""
    return [a[start:stop] for a in arrays] if isinstance(arrays, (list, tuple)) else arrays[start:stop]


def joined(parts: Sequence[Arrays]) -> Arrays:
    """The samples of all parts, concatenated."""
    if len(parts) == 1:
        return parts[0]
    if isinstance(parts[0], (list, tuple)):
        return [np.concatenate(of_one) for of_one in zip(*parts, strict=True)]
    return np.concatenate(parts)


def put(what: str, arrays: Arrays, into: Arrays) -> None:
    """Copy `arrays` to `into`. Raises DataError, naming `what`, if their shapes differ."""
    sources, targets = [np.asarray(a) for a in as_list(arrays)], as_list(into)
    if form(sources) == form(targets) and rows(sources) != rows(targets):
        found = f"{rows(sources)} samples where there were {rows(targets)}"
        raise DataError(f"{what}: {found}: it has changed, or another host has another copy of it")
    if [a.shape for a in sources] != [a.shape for a in targets]:
        raise DataError(f"{what}: samples of form {form(sources)}, where other files have {form(targets)}")
    for source, target in zip(sources, targets, strict=True):
        np.copyto(target, source, casting="unsafe")


def form(arrays: Sequence[Any]) -> str:
    """Dtype and shape of one sample, as text; every float type is "float", since it is cast to the model's."""
    return ", ".join(one_form(np.asarray(a).dtype, np.shape(a)) for a in arrays)


def one_form(dtype: np.dtype[Any], shape: Sequence[int]) -> str:
    kind = "float" if dtype.kind == "f" else dtype.newbyteorder("=").name
    return f"{kind} ({', '.join(map(str, shape[1:]))})"


def checked_pair(what: str, batch: Any) -> tuple[Arrays, Arrays]:
    """`batch` as (x, y). Raises DataError unless it is a pair of arrays with equal numbers of samples."""
    if not isinstance(batch, (tuple, list)) or len(batch) != 2:
        raise DataError(f"{what}: gives {type(batch).__name__} instead of a pair (x, y)")
    x, y = batch
    checked_rows(what, x, y)
    return x, y


def checked_rows(what: str, x: Arrays, y: Arrays) -> int:
    """The number of samples. Raises DataError if it is not the same in all arrays."""
    arrays = [*as_list(x), *as_list(y)]
    if not as_list(x) or not as_list(y) or any(np.ndim(a) == 0 for a in arrays):
        raise DataError(f"{what}: x and y must be arrays with the samples along axis 0, or lists of such arrays")
    lengths = {len(a) for a in arrays}
    if len(lengths) > 1:
        raise DataError(f"{what}: features and labels have different lengths: {', '.join(map(str, sorted(lengths)))}")
    return lengths.pop()
