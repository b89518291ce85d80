"""Notices an evaluation on a prepared loader whose results the script does not combine, and so are those of a shard."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

from nnlo.comm.unasked_group import count_script_collectives

if TYPE_CHECKING:
    from nnlo.loop.data.iterators import LoaderIterator, LossBatches

UNCOMBINED = (
    "the loop has evaluated on a prepared loader, of which each worker gets only its shard, and has not combined the "
    "results: leave that loader unprepared, or write run.sum(total) / run.sum(count) after the pass, or "
    "output, y = nnlo.gather((model(x), y)) within it; if each worker is to keep its own results, call run.barrier() "
    "after the pass"
)


class ShardScores:
    """The whole passes in eval mode of which nothing has been combined so far.

    A collective that belongs to the next training step combines no score, so `close` is called before any of these.

    Attributes:
        is_waiting: Whether there is any such pass.
    """

    def __init__(self) -> None:
        self._open: list[LoaderIterator] = []
        self._closed: list[LoaderIterator] = []
        self.is_waiting = False

    def add(self, iterator: LoaderIterator) -> None:
        """Note a pass in eval mode that has come to its end. A worker without a batch could not log one."""
        if iterator.queue.samples and not iterator.is_combined:
            self._open.append(iterator)
            self.is_waiting = True

    @contextmanager
    def ignoring(self) -> Iterator[None]:
        """A context for passes of nnlo's own calls, which say themselves if they cover only a shard."""
        earlier = list(self._open)
        try:
            yield
        finally:
            self._open = earlier

    def note_combination(self, reading: LoaderIterator | None) -> None:
        """Note a collective call of the script, within the pass that it is `reading`, or after all passes."""
        if reading is None or reading.is_trained:
            self._open.clear()
        else:
            reading.is_combined = True

    def note_log(self, reading: LoaderIterator | None) -> None:
        """Note a `Run.log`. It gives the mean of the workers' means, but not of their shares of `len(dataset)`."""
        if reading is None or reading.is_trained:
            self._open = [iterator for iterator in self._open if iterator.has_asked_for_dataset]
        else:
            reading.is_combined |= not reading.has_asked_for_dataset

    def close(self) -> None:
        """Note that the script has begun a training step, or has ended."""
        if self._open:
            count = count_script_collectives()
            self._closed += [iterator for iterator in self._open if iterator.collectives == count]
            self._open = []

    def take(self, batches: LossBatches | None = None) -> bool:
        """Forget all passes, and return whether one is uncombined, other than one whose `batches` are trained on."""
        self.close()
        passes, self._closed, self.is_waiting = self._closed, [], False
        if batches is None:
            return bool(passes)
        return any(one not in batches.new and (batches.is_known or not one.source.trains) for one in passes)
