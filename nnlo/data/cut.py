"""Cuts a batch into a part for each worker."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate, pairwise

#: BatchNorm refuses a single sample, and `squeeze()` removes its batch axis.
LEAST_PART = 2


def cut_batch(samples: int, shares: Sequence[int], least: int = LEAST_PART) -> list[slice]:
    """The rows of each worker: consecutive parts of the batch, in proportion to the workers' shares.

    Args:
        samples: The size of the batch.
        shares: A positive number for each worker.
        least: The smallest part. If the batch is too short for that, the workers with the smallest shares get an
            empty part, and among equal shares the last workers.
    """
    by_share = sorted(range(len(shares)), key=lambda worker: -shares[worker])
    busy = set(by_share[: max(1, samples // least)])
    totals = [0, *accumulate(share * (worker in busy) for worker, share in enumerate(shares))]
    bounds = [-(-samples * total // totals[-1]) for total in totals]
    sizes = [stop - start for start, stop in pairwise(bounds)]
    for worker in sorted(busy):
        while sizes[worker] < min(least, samples):
            sizes[sizes.index(max(sizes))] -= 1
            sizes[worker] += 1
    return [slice(start, stop) for start, stop in pairwise([0, *accumulate(sizes)])]
