"""Cuts a batch into a part for each worker."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate, pairwise

from nnlo.compatibility import SMALL_BATCH, refuse
from nnlo.data.datasets.micro_batches import cut_micro_batches
from nnlo.logs import warn_once
from nnlo.observer import Observer
from nnlo.text.formatting import pluralize

#: BatchNorm refuses a single sample, and `squeeze()` removes its batch axis.
LEAST_PART = 2
ALL_ROWS = slice(0, None)
#: A positive number for each worker, to which its part of a batch is proportional.
Shares = tuple[int, ...]


def cut_batch(samples: int, shares: Sequence[int], least: int = LEAST_PART) -> list[slice]:
    """The rows of each worker: consecutive parts of the batch, in proportion to the workers' shares.

    Args:
        samples: The size of the batch.
        shares: A positive number for each worker.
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


def cut_parts(samples: int, shares: Shares, full: int, fixed_size: int | None) -> list[slice]:
    """The rows of each worker in a global batch.

    Args:
        samples: The size of the batch.
        shares: The shares of all workers.
        full: The size of a full batch.
        fixed_size: The size of fixed micro-batches, of which each worker takes whole ones, or none; else None.

    Raises:
        OptionsError: Without fixed micro-batches, if a full batch has fewer samples than there are workers.
    """
    if fixed_size is None:
        return cut_batch(samples, shares, choose_least_part(full, len(shares)))
    bounds = [0, *(rows.stop for rows in cut_micro_batches(samples, fixed_size))]
    count = len(bounds) - 1
    if count <= len(shares):
        parts = cut_batch(count, shares, least=1)
    else:  # cut from the end, so that rounding up falls to the worker with the last micro-batch, which may be short
        parts = [slice(count - part.stop, count - part.start) for part in reversed(cut_batch(count, shares[::-1], 1))]
    return [slice(bounds[part.start], bounds[part.stop]) for part in parts]


def warn_of_uneven_parts(full: int, shares: Shares, fixed_size: int) -> None:
    """Say once what it costs if the fixed micro-batches of a full batch do not divide among the workers."""
    parts = cut_parts(full, shares, full, fixed_size)
    longest = max((rows.stop - rows.start) / share for rows, share in zip(parts, shares, strict=True))
    if percent := round(100 * (longest * sum(shares) / full - 1)):
        count = len(cut_micro_batches(full, fixed_size))
        counted = "1 micro-batch" if count == 1 else f"{count} micro-batches"
        warn_once(
            f"{counted} on {pluralize(len(shares), 'worker')} {'takes' if count == 1 else 'take'} {percent} % longer "
            "than an even split of the batch: choose a size of micro-batches or a number of workers that divides it"
        )


def cut_batches(sizes: Sequence[int], workers: int, least: float) -> list[tuple[int, slice]]:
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
    return [(index, rows) for index, size in enumerate(sizes) for rows in cut_batch(size, [1] * counts[index], 1)]


def cut_probe(samples: int, shares: Shares) -> slice:
    """The rows on which all ranks try the model: the part with the smallest share, which fits every worker's memory."""
    parts = cut_batch(samples, shares)
    busy = (worker for worker, rows in enumerate(parts) if rows.stop > rows.start)
    return parts[min(busy, key=lambda worker: shares[worker], default=0)]


def choose_least_part(batch_size: int, workers: int) -> int:
    """The fewest samples in a part, for `cut_batch`: 1 if full batches have parts of one sample.

    Raises:
        OptionsError: If a full batch has fewer samples than there are workers.
    """
    if batch_size < workers:
        refuse(SMALL_BATCH, samples=batch_size, workers=workers)
    return min(LEAST_PART, batch_size // workers)


class BatchCut:
    """A worker's part of each global batch. Loaders ask for it by the batch's place, since they read ahead.

    Args:
        batch_size: The samples of a full batch.
        worker: The worker, from 0.
        shares: The shares of all workers.
        fixed_size: The size of fixed micro-batches; None without them.

    Raises:
        OptionsError: As `cut_parts` does.
    """

    def __init__(self, batch_size: int, worker: int, shares: Shares, fixed_size: int | None = None) -> None:
        self._batch_size = batch_size
        self._fixed_size = fixed_size
        self.resize(worker, shares)

    def resize(self, worker: int, shares: Shares) -> None:
        """Cut for another group of workers. Parts that were read ahead have to be read again."""
        self._worker = worker
        self._changes = [((0, 0), shares)]
        cut_parts(self._batch_size, shares, self._batch_size, self._fixed_size)  # refuses too small a batch

    def change(self, epoch: int, k: int, shares: Shares) -> None:
        """Cut by other shares from batch k of an epoch on. No worker may have begun to read these batches."""
        self._changes.append(((epoch, k), shares))

    def shares(self, epoch: int, k: int) -> Shares:
        """The shares of all workers in batch k of an epoch."""
        return next(shares for start, shares in reversed(self._changes) if start <= (epoch, k))

    def rows(self, epoch: int, k: int, samples: int) -> slice:
        """This worker's rows of batch k of an epoch, which has `samples` samples."""
        rows = cut_parts(samples, self.shares(epoch, k), self._batch_size, self._fixed_size)[self._worker]
        if Observer.current:
            Observer.current.see_cut((epoch, k), rows, samples)
        return rows


class ShareSchedule:
    """The shares by round, for a custom loop, whose batches have no common numbers.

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
