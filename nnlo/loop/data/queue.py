"""The queue of batches that a script has fetched, and the rule that says which of them a loss belongs to.

1. A fetch appends its batch to the queue.
2. The first `run.backward` after a fetch takes the newest batch, or with a prefetch depth of n the batch n places
   before it, and drops all older batches. Further backward passes belong to the same batch, until the next fetch.
3. A second fetch without a `run.backward` in between skips the batch that `run.backward` would have taken.
4. Once the pass has ended, each step takes the oldest batch that is left.

`run.prepare(loader, ahead=)` states the prefetch depth, and `run.backward(loss, batch=)` the batch itself. Without
either, the depth is 0, and a loop that fetches several batches before its first `run.backward` is refused.
"""

from __future__ import annotations

import sys
import weakref
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import torch

from nnlo.data.datasets.micro_batches import CollatedMicroBatches

#: A prefetch depth that is larger than any prefetcher's, so that the oldest batch is the current batch.
ANY_DEPTH = 1024
#: The most batches that an evaluation is expected to hold at a time.
WATCHED_BATCHES = 8


@dataclass(eq=False, slots=True)
class FetchedBatch:
    """The metadata of a batch that the script has fetched. It does not keep the batch's tensors alive.

    Attributes:
        index: The number of the batch among this worker's batches of the pass, from 0.
        samples: The size of the batch; 0 for a padding (dummy) batch.
        share: The size relative to the mean of all workers in the same step.
        yielded: The object that the loader has yielded, by which the script may name a training batch. It is dropped
            once the script has dropped it, or has gone on to another batch.
        tensors: Weak references to its tensors.
        rows: With `split_batches`, its rows in the global batch; a padding batch has rows too.
        collate: Returns its micro-batches, if the user's `collate_fn` has made them; else None. It holds memory, so
            it is dropped once the script has dropped one of the tensors, or has gone on to another batch.
        marks: With `collate`, the `mark_batch` of the batch as it was yielded.
    """

    queue: BatchQueue
    index: int
    samples: int = 0
    share: float = 1.0
    yielded: Any = None
    tensors: list[weakref.ref[Any]] = field(default_factory=list)
    rows: slice = field(default_factory=lambda: slice(0, 0))
    collate: Callable[[], CollatedMicroBatches] | None = None
    marks: list[Any] | None = None

    @property
    def size(self) -> int:
        """The number of its samples, also for a padding batch; 0 if that is not known."""
        return int(self.rows.stop - self.rows.start)

    def release(self) -> None:
        self.yielded = self.collate = self.marks = None

    def release_unused(self) -> None:
        """Drop what the script can no longer name, so that the queue keeps no batch in memory by itself.

        `run.backward(batch=)` finds a batch without tensors by its identity, so `yielded` has to stay while the script
        has it. A weak reference would do that, but dicts, lists and tuples have none. So the count of references
        tells whether only this entry is left. A count that is too high only frees the batch later, in `release`.
        """
        if sys.getrefcount(self.yielded) <= 2:  # the attribute, and the argument of this call
            self.yielded = None
        if any(tensor() is None for tensor in self.tensors):  # no batch can have the `marks` any more
            self.collate = self.marks = None


class BatchQueue:
    """Tracks the batches of one pass over a loader from their fetch until their backward pass.

    Attributes:
        waiting: The batches that are neither taken nor skipped.
        fetched: The number of batches that were fetched, also before a resume.
        samples: The samples that this process has fetched.
        largest: The samples of the largest batch.
        is_advanced: Whether the next backward pass takes a new batch.
    """

    def __init__(self) -> None:
        self.waiting: deque[FetchedBatch] = deque(maxlen=ANY_DEPTH)
        self.taken = FetchedBatch(self, 0)
        self.fetched = 0
        self.samples = 0
        self.largest = 0
        self.is_advanced = True
        self._holding: deque[FetchedBatch] = deque(maxlen=ANY_DEPTH)  # used only by the thread that fetches

    def append(self, arrays: list[Any], samples: int, share: float) -> FetchedBatch:
        """Add a batch that the script is about to get; `arrays` are the tensors in it."""
        entry = FetchedBatch(self, self.fetched, samples, share)
        tensors = [array for array in arrays if getattr(array, "layout", None) is torch.strided]
        entry.tensors = list(map(weakref.ref, tensors))
        self.waiting.append(entry)
        self._holding.append(entry)
        self.fetched += 1
        self.samples += samples
        self.largest = max(self.largest, samples)
        return entry

    def find_current(self, depth: int) -> FetchedBatch:
        """Return the batch that the script is working on, assuming that it prefetches `depth` batches."""
        if self.is_advanced and self.waiting:
            return self.waiting[max(0, len(self.waiting) - 1 - depth)]
        return self.taken

    def take(self, batch: FetchedBatch) -> None:
        """Remove a batch that the script has trained on or skipped, and all older batches."""
        if self.taken is not batch:
            self.taken.release()
        while self.waiting and self.waiting[0].index <= batch.index:
            if (removed := self.waiting.popleft()) is not batch:
                removed.release()
        self.taken = batch
        self.is_advanced = False

    def release_batches(self, trains: bool) -> None:
        """Before a fetch, free the last used batch. An evaluation also frees the batch `WATCHED_BATCHES` back."""
        self.taken.release()
        if not trains and len(self.waiting) >= WATCHED_BATCHES:
            self.waiting[-WATCHED_BATCHES].release()

    def release_unused(self) -> None:
        """Before a fetch, free the batches that the script has dropped. This is safe in a prefetcher's thread."""
        for batch in self._holding:
            batch.release_unused()
        holding = (batch for batch in self._holding if batch.yielded is not None or batch.collate is not None)
        self._holding = deque(holding, maxlen=ANY_DEPTH)

    def renumber(self, offset: int) -> None:
        """Shift the batch indices by `offset`, after a resume or a lost worker has moved the position in the pass."""
        self.fetched += offset
        for batch in self.waiting:
            batch.index += offset

    def keep_last(self, count: int) -> None:
        """Drop all waiting batches but the last `count`."""
        while len(self.waiting) > count:
            self.waiting.popleft()
