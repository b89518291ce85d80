"""Guesses how many batches a loop fetches ahead, if it gives neither `ahead=` nor `batch=`.

A prefetcher and a loop that skips its first batches make the same calls. They differ only in whether the script still
holds the earlier batches, so the guess goes by which tensors are alive.
"""

from __future__ import annotations

import weakref
from typing import Any

from nnlo.loop.data.queue import WATCHED_BATCHES, BatchQueue, FetchedBatch


class GuessingQueue(BatchQueue):
    """A `BatchQueue` that watches the memory of the batches that are fetched before the first is taken."""

    def __init__(self) -> None:
        super().__init__()
        self._has_taken = False
        self._storages: dict[FetchedBatch, list[weakref.ref[Any]]] = {}  # not tensors: a script may keep only a view

    def append(self, arrays: list[Any], samples: int, share: float) -> FetchedBatch:
        entry = super().append(arrays, samples, share)
        if not self._has_taken and len(self.waiting) <= WATCHED_BATCHES:
            tensors = (reference() for reference in entry.tensors)
            self._storages[entry] = [weakref.ref(tensor.untyped_storage()) for tensor in tensors if tensor is not None]
        return entry

    def take(self, batch: FetchedBatch) -> None:
        super().take(batch)
        self._has_taken = True

    def guess_prefetch_depth(self, trains: bool) -> int:
        """Estimate the prefetch depth from the fetched batches whose tensors the script still references."""
        if not 1 < len(self.waiting) <= WATCHED_BATCHES:
            return 0
        for batch in list(self.waiting):
            batch.release_unused()
        parts = None if trains else 1  # an evaluation may collect its labels
        storages = [self._storages.get(batch, [])[:parts] for batch in list(self.waiting)]
        held = [any(storage() is not None for storage in own) for own in storages]
        if any(held):
            starts = [index for index, is_held in enumerate(held) if is_held and not (index and held[index - 1])]
            return len(held) - 1 - starts[-1]
        return len(held) - 1 if trains else 0
