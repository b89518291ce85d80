"""Cuts a batch into a part for each worker: by the workers' shares, and by the sizes of the samples."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import accumulate, islice, pairwise
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from nnlo.data.arrays.rows import Rows
from nnlo.data.datasets.micro_batches import cut_micro_batches
from nnlo.data.sample_weights import as_numbers
from nnlo.errors import DataError, OptionsError
from nnlo.logs import warn_once
from nnlo.observer import Observer
from nnlo.text.formatting import pluralize

#: BatchNorm refuses a single sample, and `squeeze()` removes its batch axis.
LEAST_PART = 2
ALL_ROWS = slice(0, None)
#: A positive number for each worker. A worker's part of a batch is proportional to its number.
Shares = tuple[int, ...]
#: Costs that differ by less than this factor count as equal.
_ROUNDING = 1 + 1e-9
#: The gain from sample sizes is estimated from at most so many batches.
_TRIED_BATCHES = 100
_DATASET_FIX = "give one for each sample of the dataset; if that is a Subset, give [sizes[i] for i in subset.indices]"


class BatchSizes(NamedTuple):
    """The sizes of one batch's samples in ascending order, and the fewest samples that a worker's part may have."""

    ascending: tuple[float, ...]
    least_part: int


@dataclass(frozen=True, eq=False)
class SampleSizes:
    """The sizes of the training samples, such as their lengths, by which batches are sorted and cut.

    Attributes:
        values: The size of each sample by its index.
        least_part: The fewest samples that a worker gets, if the batch has enough samples.
        files: For a fold of whole files: the files of all folds, and whether this fold trains on each file. `values`
            covers all these files.
    """

    values: NDArray[np.float64]
    least_part: int = 1
    files: Mapping[str, bool] = field(default_factory=dict)

    @classmethod
    def of(cls, given: Any, origin: str = "--sample-sizes") -> SampleSizes:
        """The sizes in a list, an array or a tensor. Raises OptionsError, whose message begins with `origin`."""
        if isinstance(given, SampleSizes):
            return given
        try:
            values = as_numbers(given, "size")
            if (values < 0).any():
                raise ValueError(f"the size in row {values.argmin()} is {values.min():g}")
        except (TypeError, ValueError) as error:
            raise OptionsError(f"{origin}: {error}: give a number of 0 or more for each sample") from None
        return cls(np.maximum(values, 1e-30))  # the cut divides by sizes

    def require_count(self, samples: int, fix: str = _DATASET_FIX) -> None:
        """Raises OptionsError unless there is a size for each of so many samples."""
        if len(self.values) != samples:
            raise OptionsError(
                f"--sample-sizes has {len(self.values)} numbers, and the training data have {samples} samples: {fix}"
            )

    def argsort(self, keys: Any) -> Rows:
        """Return the order that sorts the batch with the indices `keys` by size. Equal samples keep their order."""
        return np.argsort(self._look_up(keys), kind="stable")

    def of_batch(self, keys: Any) -> BatchSizes:
        """Return the sizes of the samples in the batch with the indices `keys`."""
        return BatchSizes(tuple(np.sort(self._look_up(keys)).tolist()), self.least_part)

    def _look_up(self, keys: Any) -> NDArray[np.float64]:
        try:
            return np.reshape(self.values[np.asarray(keys)], len(keys))
        except (IndexError, TypeError, ValueError):
            raise DataError(
                f"--sample-sizes needs batches that are lists of indices, and the sampler yields {keys!r:.60}: drop "
                "the option, or give the DataLoader a batch_size"
            ) from None


def reorder(keys: Any, rows: Rows) -> Any:
    """Return the `keys` of a batch at the positions `rows`, such as a result of `SampleSizes.argsort`."""
    return keys[rows] if isinstance(keys, np.ndarray | Tensor) else [keys[row] for row in rows]


def divide_rows(samples: int, shares: Sequence[int], least: int = LEAST_PART) -> list[slice]:
    """The rows of each worker: consecutive parts of the batch, in proportion to the workers' shares.

    Args:
        least: The smallest part. If the batch is too short for that, the workers with the smallest shares get an
            empty part, and among equal shares the last workers. With 0, rounding alone decides.
    """
    by_share = sorted(range(len(shares)), key=lambda worker: -shares[worker])
    busy = set(by_share[: max(1, samples // least)] if least else by_share)
    totals = [0, *accumulate(share * (worker in busy) for worker, share in enumerate(shares))]
    bounds = [-(-samples * total // totals[-1]) for total in totals]
    sizes = [stop - start for start, stop in pairwise(bounds)]
    for worker in sorted(busy):
        while sizes[worker] < min(least, samples):
            sizes[sizes.index(max(sizes))] -= 1
            sizes[worker] += 1
    return [slice(start, stop) for start, stop in pairwise([0, *accumulate(sizes)])]


_divide_rows_cached = lru_cache(maxsize=16)(divide_rows)


def balance_parts(parts: list[slice], sizes: Sequence[float], shares: Shares, least: int) -> list[slice]:
    """Move the bounds between the parts of a sorted batch so that the costliest part costs as little as it can.

    A part costs its number of samples times its largest size, divided by its worker's share. The least cost is found
    by a bisection whose ends move to costs that parts can have, so it is exact after about ten rounds.

    Args:
        parts: A result of `divide_rows`. They stay as they are if no cut is cheaper, or if a worker has no sample.
        sizes: The size of each sample: above 0, and in ascending order.
    """
    if len(sizes) < least * len(shares):
        return parts
    size_array = np.fromiter(sizes, float, len(sizes))
    speeds = np.array(shares)
    best = np.array([0, *(rows.stop for rows in parts)])
    high = (np.diff(best) * size_array[best[1:] - 1] / speeds).max()
    limit = low = max(size_array.cumsum()[-1] / speeds.sum(), least * sizes[-1] / shares[-1])
    while high > low * _ROUNDING**4:  # a closer limit, with its margin, could admit the best cut again and again
        bounds = _fill_parts(sizes, limit * _ROUNDING * speeds, least)
        sample_costs = size_array[bounds[1:] - 1] / speeds
        costs = np.diff(bounds) * sample_costs
        if costs.max() < high:
            best = bounds
            high = costs.max()
        if high > limit * _ROUNDING:  # the limit has to rise until a part fits into it, or takes a further sample
            candidates = np.concatenate([costs, costs + sample_costs])
            low = candidates[candidates > limit].min()
        limit = min((low + high) / 2, 1.2 * low)  # the least cost is usually near the lower end
    return [slice(start, stop) for start, stop in pairwise(best.tolist())]


def _fill_parts(sizes: Sequence[float], budgets: NDArray[np.float64], least: int) -> Rows:
    """The bounds of the parts if each worker, from the last down, takes all the samples that its budget allows.

    Every worker takes at least `least` samples, and leaves as many for each worker before it. The first worker takes
    the remaining samples.
    """
    stop = len(sizes)
    bounds = [stop]
    for budget in budgets[:0:-1].tolist():
        count = math.floor(budget / sizes[stop - 1])
        stop -= count if count > least else least  # calls of max() would double the time of a cut
        if stop < 0:
            stop = 0
        bounds.append(stop)
    ascending = np.fromiter([0, *reversed(bounds)], np.int64)
    return np.maximum(ascending, least * np.arange(len(ascending)))


@lru_cache(maxsize=64)  # loaders ask several times for each batch
def cut_global_batch(
    samples: int, shares: Shares, full: int, fixed_size: int | None, sizes: BatchSizes | None = None
) -> list[slice]:
    """The rows of each worker in a global batch. The caller must not change the list.

    Args:
        samples: The size of this batch.
        full: The size of a full batch. The last batch of an epoch may be shorter.
        fixed_size: The size of fixed micro-batches, which are never divided among workers; None without them.
        sizes: The sizes of the samples, if the batch is sorted by them.
    """
    if fixed_size is None:
        least = min(choose_least_part(full, len(shares)), sizes.least_part if sizes else LEAST_PART)
        parts = _divide_rows_cached(samples, shares, least)
        return balance_parts(parts, sizes.ascending, shares, least) if sizes else parts
    bounds = [0, *(rows.stop for rows in cut_micro_batches(samples, fixed_size))]
    count = len(bounds) - 1
    if count <= len(shares):
        parts = divide_rows(count, shares, least=1)
    else:  # cut from the end, so that rounding up falls to the worker with the last micro-batch, which may be short
        parts = [slice(count - part.stop, count - part.start) for part in reversed(divide_rows(count, shares[::-1], 1))]
    if sizes:
        parts = balance_parts(parts, [sizes.ascending[stop - 1] for stop in bounds[1:]], shares, least=1)
    return [slice(bounds[part.start], bounds[part.stop]) for part in parts]


def estimate_size_gain(sizes: SampleSizes, batches: Iterable[Any], shares: Shares, micro_batch: int | None) -> str:
    """Say how fast cuts by size are relative to equal parts, judging by the first `batches` of indices."""
    equal, balanced = np.zeros((2, 2))
    for keys in islice(batches, _TRIED_BATCHES):
        ascending = sizes.of_batch(keys).ascending
        parts = divide_rows(len(keys), shares, sizes.least_part)
        equal += _find_step_costs(sizes.values[keys].tolist(), parts, shares, micro_batch)
        balanced += _find_step_costs(
            ascending, balance_parts(parts, ascending, shares, sizes.least_part), shares, micro_batch
        )
    padded, summed = equal / balanced
    return f"expected {padded:.2f} times as fast if each part is padded by itself, and {summed:.2f} without padding"


def _find_step_costs(sizes: Sequence[float], parts: list[slice], shares: Shares, micro_batch: int | None) -> Any:
    """Two costs of the costliest part: with each micro-batch padded to its largest sample, and without padding."""
    costs = []
    for rows, share in zip(parts, shares, strict=True):
        part = sizes[rows]
        groups = [part[micro] for micro in cut_micro_batches(len(part), micro_batch or len(sizes))]
        costs.append([sum(len(group) * max(group) for group in groups) / share, sum(part) / share])
    return np.max(costs, axis=0)


def warn_of_uneven_parts(full: int, shares: Shares, fixed_size: int) -> None:
    """Say once what it costs if the fixed micro-batches of a full batch do not divide among the workers."""
    parts = cut_global_batch(full, shares, full, fixed_size)
    longest = max((rows.stop - rows.start) / share for rows, share in zip(parts, shares, strict=True))
    if percent := round(100 * (longest * sum(shares) / full - 1)):
        count = len(cut_micro_batches(full, fixed_size))
        counted = "1 micro-batch" if count == 1 else f"{count} micro-batches"
        warn_once(
            f"{counted} on {pluralize(len(shares), 'worker')} {'takes' if count == 1 else 'take'} {percent} % longer "
            "than an even split of the batch: choose a size of micro-batches or a number of workers that divides it"
        )


def spread_over_workers(sizes: Sequence[int], workers: int, least: float) -> list[tuple[int, slice]]:
    """Cut batches of these sizes into one part for each worker, as far as parts keep `least` samples.

    Returns:
        The number of the batch and the rows within it, for each part in the order of the samples.
    """
    counts = [1] * len(sizes)
    while sizes and sum(counts) < workers:
        largest = max(range(len(sizes)), key=lambda index: sizes[index] // (counts[index] + 1))
        if sizes[largest] // (counts[largest] + 1) < least:
            break
        counts[largest] += 1
    return [(index, rows) for index, size in enumerate(sizes) for rows in divide_rows(size, [1] * counts[index], 1)]


def choose_probe_rows(samples: int, shares: Shares) -> slice:
    """The rows on which all ranks try the model: the part with the smallest share, which fits every worker's memory."""
    parts = divide_rows(samples, shares)
    busy = (worker for worker, rows in enumerate(parts) if rows.stop > rows.start)
    return parts[min(busy, key=lambda worker: shares[worker], default=0)]


def choose_least_part(batch_size: int, workers: int) -> int:
    """Return the fewest samples of a part, for `divide_rows`.

    This is 1 if a full batch has a sample for every worker, but not `LEAST_PART` samples. Else it is `LEAST_PART`.
    """
    return 1 if workers <= batch_size < LEAST_PART * workers else LEAST_PART


class BatchCut:
    """Tells a loader which rows of each batch its rank computes, with split batches and in a team.

    Loaders read ahead, so they name a batch by its epoch and its number.

    Args:
        batch_size: The samples of a full batch.
        worker: The worker, or the rank's place in its team, from 0.
        fixed_size: The size of fixed micro-batches; None without them.
    """

    #: The sizes by which loaders sort each batch before they take their rows; None if they do not sort.
    sizes: SampleSizes | None = None
    #: Whether the first worker takes all rows, whatever the shares are.
    is_whole = False

    def __init__(self, batch_size: int, worker: int, shares: Shares, fixed_size: int | None = None) -> None:
        self._batch_size = batch_size
        self.fixed_size = fixed_size
        self.resize(worker, shares)

    def resize(self, worker: int, shares: Shares) -> None:
        """Cut for another group of workers. Parts that were read ahead have to be read again."""
        self._worker = worker
        self._changes = [((0, 0), shares)]

    @property
    def has_resting_workers(self) -> bool:
        """Whether some workers get no samples even of a full batch."""
        _, shares = self._changes[-1]
        parts = cut_global_batch(self._batch_size, shares, self._batch_size, self.fixed_size)
        return len(shares) > 1 and (self.is_whole or any(rows.start == rows.stop for rows in parts))

    def change(self, epoch: int, k: int, shares: Shares) -> None:
        """Cut by other shares from batch k of an epoch on. No worker may have begun to read these batches."""
        self._changes.append(((epoch, k), shares))

    def shares(self, epoch: int, k: int) -> Shares:
        """The shares of all workers in batch k of an epoch."""
        return next(shares for start, shares in reversed(self._changes) if start <= (epoch, k))

    def parts(self, epoch: int, k: int, samples: int, keys: Any = None) -> list[slice]:
        """Return each worker's rows of batch k of an epoch, ignoring `is_whole`. The arguments are as for `rows`."""
        sizes = self.sizes.of_batch(keys) if self.sizes else None
        return cut_global_batch(samples, self.shares(epoch, k), self._batch_size, self.fixed_size, sizes)

    def rows(self, epoch: int, k: int, samples: int, keys: Any = None) -> slice:
        """Return this worker's rows of batch k of an epoch.

        Args:
            samples: The size of the global batch.
            keys: The indices of its samples, which are needed only if the cut has `sizes`.
        """
        if self.is_whole:
            rows = slice(samples if self._worker else 0, samples)
        else:
            rows = self.parts(epoch, k, samples, keys)[self._worker]
        if Observer.current:
            Observer.current.see_cut((epoch, k), rows, samples)
        return rows


class ShareSchedule:
    """The workers' shares in a custom loop. They change by round, since a loop's batches have no common numbers.

    Attributes:
        is_automatic: Whether the shares follow the workers' speeds.
        read_ahead: The most batches that a loader of this worker requests before they are needed.
        current: The shares of all batches that are fetched in this round.
        coming: The shares after `delay` further rounds.
    """

    def __init__(self, shares: Shares, is_automatic: bool = False) -> None:
        self.is_automatic = is_automatic
        self.read_ahead = 0
        self.current = self.coming = shares
        self.delay = 0

    def change(self, shares: Shares, delay: int = 0) -> None:
        """Take other shares after `delay` rounds."""
        self.coming = shares
        self.delay = delay
        if not delay:
            self.current = shares

    def advance(self) -> None:
        """Go on to the next round."""
        self.change(self.coming, max(0, self.delay - 1))
