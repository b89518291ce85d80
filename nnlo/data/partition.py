"""Data splits, which assign training samples to workers for the whole run, and the selection of classes."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise
from typing import Any

import numpy as np
from numpy.typing import NDArray

from nnlo.data.base import Data, Span
from nnlo.data.fold import Folds
from nnlo.data.index import SampleIndex
from nnlo.data.scheduler import even_share
from nnlo.data.split import SplitSet
from nnlo.errors import DataError, OptionsError
from nnlo.options import parse_params

#: The class of each sample of an index, shape (samples,).
Classes = NDArray[np.int64]

SPLITS = ("dirichlet", "even", "label", "shared")
#: The most draws of a Dirichlet split, which is repeated until each worker has a sample.
_MAX_DRAWS = 100
#: Ranges in --classes are expanded, so they need a limit.
_MAX_CLASSES = 10_000_000


@dataclass(frozen=True)
class SampleSubset(SampleIndex):
    """A subset of the samples of `whole`, numbered from 0.

    `chosen` holds the selected spans of each file, as positions among the samples that `whole` has of that file.
    """

    whole: SampleIndex
    chosen: tuple[tuple[Span, ...], ...]

    @classmethod
    def within(cls, whole: SampleIndex, chosen: Sequence[Sequence[Span]]) -> SampleSubset:
        """The samples in the spans `chosen`, which are given for each file, in order."""
        counts = (sum(high - low for low, high in spans) for spans in chosen)
        by_file = tuple(tuple(spans) for spans in chosen)
        return cls(whole.files, tuple(accumulate(counts)), whole, by_file, real_paths=whole.real_paths)

    @classmethod
    def where(cls, whole: SampleIndex, mask: NDArray[np.bool_]) -> SampleSubset:
        """The samples for which `mask`, shape (samples,), is true."""
        runs = []
        for begin, end in pairwise((0, *whole.ends)):
            edges = np.flatnonzero(np.diff(mask[begin:end], prepend=False, append=False)).tolist()
            runs.append(list(zip(edges[::2], edges[1::2], strict=True)))
        return cls.within(whole, runs)

    def spans(self, file_number: int) -> list[Span]:
        return _find_rows(self.whole, file_number, self.chosen[file_number])


@dataclass(frozen=True)
class _RestrictedSplit(SampleIndex):
    """The samples of `whole` at the positions that `subset` has as its rows."""

    whole: SampleIndex
    subset: SampleIndex

    def spans(self, file_number: int) -> list[Span]:
        return _find_rows(self.whole, file_number, self.subset.spans(file_number))


def _find_rows(whole: SampleIndex, file_number: int, positions: Sequence[Span]) -> list[Span]:
    """The rows of a file that lie at these positions among the samples that `whole` has of it."""
    chosen = [(low, high) for low, high in positions if low < high]
    if type(whole) is SampleIndex:
        return chosen
    return [span for low, high in chosen for span in whole.span_table(file_number).between(low, high)]


class _LazyParts(Sequence[SampleIndex]):
    """The parts of all workers, each of which is made on access: together they would grow with files times workers."""

    def __init__(self, workers: int, make_part: Callable[[int], SampleIndex]) -> None:
        self._workers = range(workers)
        self._make_part = make_part

    def __len__(self) -> int:
        return len(self._workers)

    def __getitem__(self, key: int | slice) -> Any:
        if isinstance(key, slice):
            return list(map(self._make_part, self._workers[key]))
        return self._make_part(self._workers[key])


def restrict_split(whole: SampleIndex, subset: SampleIndex) -> SampleIndex:
    """Apply a split of `whole` to the samples that `whole` has, which may be only some of its files' rows."""
    if type(whole) is SampleIndex:
        return subset
    return _RestrictedSplit(whole.files, subset.ends, whole, subset, real_paths=whole.real_paths)


def find_stream(held_out: SampleIndex, file_number: int) -> int:
    """The `FileSplit.stream` by which these samples of a file were held out. A dataset has only the stream 0."""
    split = held_out.subset if isinstance(held_out, _RestrictedSplit) else held_out
    return split.numbers[file_number] if isinstance(split, SplitSet) else 0


def read_classes(data: Data, index: SampleIndex, flag: str, samples: Span | None = None) -> Classes:
    """The class of all or some `samples`, from integer or one-hot labels. Raises DataError, naming `flag`, if not."""
    files = index.by_file(*(samples or (0, index.samples)))
    per_file = [
        labels_to_classes(data.read_labels(file, spans), file, flag, data.ignore_label) for file, spans in files
    ]
    return np.concatenate(per_file)


def labels_to_classes(labels: object, file: str, flag: str, ignore_label: int | None = None) -> Classes:
    """The class of each sample of one file. Raises DataError, naming `flag`, if the labels are no classes."""
    array = np.asarray(labels[0] if isinstance(labels, (list, tuple)) else labels)
    if array.ndim == 2 and array.shape[1] == 1:
        array = array[:, 0]
    if array.ndim == 2 and ((array == 0) | (array == 1)).all() and (array.sum(1) == 1).all():
        return np.asarray(array.argmax(1), dtype=np.int64)
    if array.ndim == 1 and (array == np.floor(array)).all() and ((array >= 0) | (array == ignore_label)).all():
        return np.asarray(array, dtype=np.int64)
    raise DataError(f"{file}: {flag} takes classes, and the labels are {array.dtype} of shape {array.shape}: drop it")


def parse_classes(text: str) -> list[int]:
    """The sorted classes that a text such as "0-4,7" names. Raises OptionsError."""
    classes: set[int] = set()
    words = text.split(",") if isinstance(text, str) else [repr(text)]
    for word in words:
        low, dash, high = (part.strip() for part in word.partition("-"))
        if not low.isdecimal() or (dash and not high.isdecimal()) or (dash and int(high) < int(low)):
            raise OptionsError(f"--classes must be numbers of classes, such as 0-4 or 0,3,7, not {text!r}")
        if int(high or low) >= _MAX_CLASSES:
            raise OptionsError(f"--classes must be numbers below {_MAX_CLASSES:,}, not {text!r}")
        classes.update(range(int(low), int(high or low) + 1))
    return sorted(classes)


def select_classes(data: Data, index: SampleIndex, text: str, classes: Classes | None = None) -> SampleIndex:
    """The samples of the classes that `text` names, such as "0-4,7". Raises DataError if there are none.

    The `classes` of the samples are read unless they are given.
    """
    if classes is None:
        classes = read_classes(data, index, f"--classes {text}")
    subset = SampleSubset.where(index, np.isin(classes, parse_classes(text)))
    if not subset.samples:
        raise DataError(f"--classes {text}: none of {index.samples} samples is in these classes: name other classes")
    return subset


@dataclass(frozen=True)
class DataSplit:
    """How training samples are assigned to workers: "even", "shared", "label" or "dirichlet:alpha=0.5"."""

    name: str
    alpha: float = 0.5

    @classmethod
    def of(cls, text: str) -> DataSplit:
        """Parse the value of --data-split. Raises OptionsError."""
        name, _, rest = text.partition(":")
        if name not in SPLITS:
            raise OptionsError(f"--data-split: unknown value {text!r}: choose one of {', '.join(SPLITS)}")
        settings = parse_params(rest)
        alpha = settings.pop("alpha", None) if name == "dirichlet" else None
        if settings:
            raise OptionsError(f"--data-split {text}: {name} has no setting '{min(settings)}'")
        if alpha is not None and (isinstance(alpha, bool) or not isinstance(alpha, (int, float)) or not alpha > 0):
            raise OptionsError(f"--data-split {text}: alpha must be a number above 0")
        return cls(name) if alpha is None else cls(name, float(alpha))

    def __str__(self) -> str:
        return f"{self.name}:alpha={self.alpha:g}" if self.name == "dirichlet" else self.name

    @property
    def needs_classes(self) -> bool:
        """Whether the parts depend on the labels."""
        return self.name in ("label", "dirichlet")

    def parts(
        self, data: Data, index: SampleIndex, workers: int, seed: int, classes: Classes | None = None
    ) -> Sequence[SampleIndex]:
        """The samples of each worker; reads `classes` unless they are given. Raises DataError if a part is empty."""
        if self.name == "shared" or (self.name == "even" and workers == 1):
            return [index] * workers
        if self.name == "even":  # parts that differ by at most one sample, each spread over every file
            folds = Folds(index, workers, seed)
            return _LazyParts(workers, lambda worker: restrict_split(index, folds.make_set(worker, validates=True)))
        if classes is None:
            classes = read_classes(data, index, f"--data-split {self}")
        if self.name == "label":
            owner = _assign_by_label(classes, workers, seed, data.ignore_label)
        else:
            owner = _assign_by_dirichlet(classes, workers, seed, self.alpha)
        parts = [SampleSubset.where(index, owner == worker) for worker in range(workers)]
        if empty := [number for number, part in enumerate(parts, 1) if not part.samples]:
            raise DataError(
                f"--data-split {self}: worker {empty[0]} of {workers} would have no sample: start fewer ranks"
            )
        return parts


def _assign_by_label(classes: Classes, workers: int, seed: int, ignore_label: int | None) -> NDArray[np.int64]:
    """The worker of each sample: whole classes, spread evenly; with more workers than classes, several share one."""
    is_ignored = np.asarray(classes == ignore_label)
    present = np.unique(classes[~is_ignored])
    owner = np.empty(len(classes), dtype=np.int64)
    owner[is_ignored] = np.arange(is_ignored.sum()) % workers  # they form no class, or a worker might have only them
    if workers <= len(present):
        for worker in range(workers):
            first, stop = even_share(len(present), worker, workers)
            owner[np.isin(classes, present[first:stop])] = worker
    else:
        rng = np.random.default_rng(seed)
        for i, label in enumerate(present):
            first, stop = even_share(workers, i, len(present))
            members = rng.permutation(np.flatnonzero(classes == label))
            owner[members] = first + np.arange(len(members)) % (stop - first)
    return owner


def _assign_by_dirichlet(classes: Classes, workers: int, seed: int, alpha: float) -> NDArray[np.int64]:
    """Divide each class in proportions from a symmetric Dirichlet distribution (Hsu et al. 2019, arXiv 1909.06335)."""
    rng = np.random.default_rng(seed)
    owner = np.empty(len(classes), dtype=np.int64)
    for _ in range(_MAX_DRAWS):
        for label in np.unique(classes):
            members = rng.permutation(np.flatnonzero(classes == label))
            ends = np.cumsum(rng.dirichlet([alpha] * workers))[:-1]
            owner[members] = np.searchsorted(ends * len(members), np.arange(len(members)), side="right")
        if len(np.unique(owner)) == workers:
            break
    return owner
