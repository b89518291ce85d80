"""Shards for `split_batches`: each worker gets a slice (its part) of every global batch that the loader yields."""

from __future__ import annotations

import weakref
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from nnlo.data.batches.stream_parts import PartCollation, StreamPart
from nnlo.data.cut import (
    ALL_ROWS,
    LEAST_PART,
    BatchSizes,
    Shares,
    ShareSchedule,
    cut_global_batch,
    warn_of_uneven_parts,
)
from nnlo.data.datasets.collate import Collate
from nnlo.data.datasets.layout import FIRST_BATCHES, BatchLayout, fits
from nnlo.data.datasets.micro_batches import cut_micro_batches
from nnlo.data.datasets.order_digest import fingerprint
from nnlo.data.datasets.reading import Collations, Reading
from nnlo.data.loader import mix_seed
from nnlo.errors import DataError
from nnlo.loop.data.orders import PassOrder, count_keys
from nnlo.loop.data.reading import BatchMetadata, BatchReader
from nnlo.loop.data.shards import MapShard, Shard, WorkerRank
from nnlo.storage.serialize import Tree
from nnlo.tensors.structure import count_samples, list_arrays

_DONE = BatchMetadata(0, 0)


@dataclass(eq=False)
class Splitter:
    """Divides each global batch into one slice of rows per worker.

    Attributes:
        ready_size: The option `batch`: the global (effective) batch size, where no loader's `batch_size` states it.
        schedule: The workers' relative shares of a batch.
        fixed_size: The size of micro-batches that are never divided among workers; None without them.
        has_fixed_reading: The option `fixed_micro_batches`. Without it, only BatchNorm leads to a `fixed_size`.
    """

    ready_size: int | None
    schedule: ShareSchedule
    collates_whole: bool = False
    fixed_size: int | None = None
    has_fixed_reading: bool = False

    def with_shares(self, shares: Shares) -> Splitter:
        """Return a copy of this splitter that always divides batches in the proportions `shares`."""
        return replace(self, schedule=ShareSchedule(shares))

    def for_evaluation(self, full: int, workers: int) -> Splitter:
        """Return the splitter for an evaluation in batches of `full` samples.

        If such a batch has fewer fixed micro-batches than there are `workers`, the result ignores `fixed_size`.
        """
        if self.fixed_size and len(cut_micro_batches(full, self.fixed_size)) < workers:
            return replace(self, fixed_size=None, has_fixed_reading=False)
        return self

    def warn_of_uneven_parts(self, full: int, worker: WorkerRank) -> None:
        """Warn once, on the first worker, if a batch's fixed micro-batches do not divide evenly among the workers."""
        if self.fixed_size and full and not worker.rank:
            shares = (1,) * worker.world_size if self.schedule.is_automatic else self.schedule.current
            warn_of_uneven_parts(full, shares, self.fixed_size)

    def choose_full_size(self, samples: int, largest: int, workers: int) -> int:
        """Return the full size by which to cut a `Run.split` batch of `samples` rows, given the `largest` so far.

        A first batch may be shorter than the later batches. So it is cut into slices of a single sample only if it has
        exactly one sample for each worker.
        """
        if self.ready_size:
            return self.ready_size
        is_known = largest >= workers or samples == workers
        return max(samples, largest if is_known else LEAST_PART * workers)

    def cut(self, samples: int, full: int, worker: WorkerRank, sizes: BatchSizes | None = None) -> list[slice]:
        """Return each worker's slice of a batch of `samples` rows; `full` is the size of a full batch."""
        shares = self.schedule.current
        if len(shares) != worker.world_size:  # a pass and the training may learn of a lost worker at different times
            shares = (1,) * worker.world_size
        return cut_global_batch(samples, shares, full, self.fixed_size, sizes)

    def describe_part(
        self, samples: int, full: int, worker: WorkerRank, sizes: BatchSizes | None = None
    ) -> BatchMetadata:
        """Return the metadata of this worker's slice of a batch. An empty slice gets the first rows, as a dummy."""
        rows = self.cut(samples, full, worker, sizes)[worker.rank]
        size = rows.stop - rows.start
        share = size * worker.world_size / max(1, samples)
        padding = slice(0, min(LEAST_PART, samples, self.fixed_size or LEAST_PART))
        return BatchMetadata(0, size, share, rows if size else padding, global_samples=samples)


def count_rows(batch: Any, layout: BatchLayout) -> int:
    """Return the number of samples in a collated batch or a list of indices; `layout` is its loader's layout."""
    guess = len(batch) if isinstance(batch, Sequence) and not list_arrays(batch) else count_samples(batch)
    return layout.count(batch, guess)


class SplitShard(MapShard):
    """Slices the indices of each global batch, so that a worker reads and collates only its own samples."""

    is_split = True

    def __init__(
        self, order: PassOrder, reader: BatchReader, worker: WorkerRank, splitter: Splitter, full: int
    ) -> None:
        super().__init__(order, reader, worker)
        self._splitter = splitter
        self._full = full or max(map(count_keys, order.batches), default=0)
        self._plan = [self._describe(order, number, splitter) for number in range(len(order.batches))]
        self._foreseen = splitter.schedule.current
        splitter.schedule.read_ahead = max(splitter.schedule.read_ahead, reader.depth)

    def _describe(self, order: PassOrder, number: int, splitter: Splitter) -> BatchMetadata:
        keys = order.batches[number]
        sizes = order.sizes.of_batch(keys) if order.sizes else None
        part = splitter.describe_part(count_keys(keys), self._full, self.worker, sizes)
        return part._replace(number=number, order=order)

    def _cut_again(self, start: int, shares: Shares) -> None:
        """Recompute this worker's slices of the batches from position `start` on, in the proportions `shares`."""
        splitter = self._splitter.with_shares(shares)
        parts = self._plan[start:]
        self._plan[start:] = [self._describe(part.order, part.number, splitter) for part in parts if part.order]

    def _follow_shares(self) -> None:
        """Update the planned slices if the workers' shares have changed or will. Outdated prefetches are redone."""
        schedule = self._splitter.schedule
        for part in self._plan[self.position : self.position + 1]:
            if part.order and part != self._describe(part.order, part.number, self._splitter):
                self._cut_again(self.position, schedule.current)
        if self._foreseen != schedule.coming:
            self._foreseen = schedule.coming
            self._cut_again(self.position + schedule.delay, schedule.coming)

    def _extend_plan(self) -> None:
        """Plan further batches of an endless sampler, which yields them in lists; keep only the last two lists."""
        while self._order.later and self.position + self._reader.depth + 1 >= len(self._plan):
            done = len(self._plan) - len(self._order.batches)
            batches = next(self._order.later, None)
            if batches is None:
                return
            self._order = replace(self._order, batches=batches, seed=mix_seed(self._order.seed))
            self._plan[:done] = [_DONE] * done
            self._plan += [self._describe(self._order, number, self._splitter) for number in range(len(batches))]

    @property
    def steps(self) -> int:
        return len(self._plan)

    @property
    def has_equal_counts(self) -> bool:
        for keys in self._order.batches[-1:]:
            sizes = self._order.sizes.of_batch(keys) if self._order.sizes else None
            parts = self._splitter.cut(count_keys(keys), self._full, self.worker, sizes)
            return all(rows.stop > rows.start for rows in parts)
        return True

    @property
    def is_short(self) -> bool:
        return self.steps == 1 and not self.has_equal_counts

    def take(self) -> tuple[Any, BatchMetadata] | None:
        """Read this worker's slice of the next batch; return None at the end, or if its last slice is empty.

        `take_padding` then supplies a dummy batch, unless an evaluation needs none.
        """
        self._extend_plan()
        self._follow_shares()
        if self.position == self.steps - 1 and not self._plan[-1].samples:
            return None
        return super().take()

    def take_padding(self) -> tuple[Any, BatchMetadata]:
        return self._read_next()

    def regroup(self, worker: WorkerRank, steps: int) -> None:
        self.worker = worker
        self.position = steps
        self._cut_again(steps, self._splitter.schedule.current)
        self._reader.close()

    def state_dict(self, done: int) -> Tree:
        return {"position": done}

    def load_state_dict(self, states: Sequence[Tree], own: Tree | None) -> None:
        self.position = states[0]["position"]
        self._extend_plan()


class CollatedShard(SplitShard):
    """The shard for `collate_whole`: each worker collates the whole global batch, then keeps its own rows."""

    cuts_rows = True

    def __init__(self, *arguments: Any, layout: BatchLayout) -> None:
        super().__init__(*arguments)
        self._layout = layout

    def _read_next(self) -> tuple[Any, BatchMetadata]:
        batch, metadata = super()._read_next()
        assert metadata.order and metadata.rows
        samples = count_keys(metadata.order.batches[metadata.number])
        part = self._layout.take(batch, metadata.rows, samples)
        self._layout.require_rows(batch, samples)
        return part, metadata

    def state_dict(self, done: int) -> Tree:
        return {**super().state_dict(done), "layout": dict(self._layout.lengths)}

    def load_state_dict(self, states: Sequence[Tree], own: Tree | None) -> None:
        super().load_state_dict(states, own)
        self._layout.lengths |= states[0].get("layout", {})


class RowsShard(Shard):
    """Reads every global batch whole and keeps this worker's rows, for ready batches and most streams.

    Args:
        open_whole: Opens the unsharded pass, as a single process would read it.
        full: The size of a full batch.
        layout: Which tensors of a batch have a row per sample, as learned in earlier passes.
        is_first: Whether the script has not trained on the loader yet, also before a resume.
    """

    is_split = cuts_rows = True

    def __init__(
        self,
        open_whole: Callable[[], Shard],
        worker: WorkerRank,
        splitter: Splitter,
        full: int,
        layout: BatchLayout,
        is_first: bool,
    ) -> None:
        self.open_whole = open_whole
        self.worker = worker
        self.splitter = splitter
        self.full = full
        self.layout = layout
        self.is_first = is_first
        self._whole = self.open_whole()
        self._ahead: deque[Any] = deque()
        self._first_batch: list[float] = []

    @property
    def steps(self) -> int | None:
        steps = self._whole.steps
        return None if steps is None else steps + self.position + len(self._ahead) - self._whole.position

    @property
    def has_equal_counts(self) -> bool:
        return True

    def describe_order(self) -> list[float]:
        return self._first_batch

    def take(self) -> tuple[Any, BatchMetadata] | None:
        if not (self.position or self.layout.lengths):
            self._learn_layout()
        if not (self._ahead or self._read_ahead()):
            return None
        batch = self._ahead.popleft()
        if not self.position:
            self._first_batch = fingerprint(batch)
        self.position += 1
        samples = count_rows(batch, self.layout)
        part = self.splitter.describe_part(samples, self.full, self.worker)
        assert part.rows is not None
        return self.layout.take(batch, part.rows, samples), part

    def _read_ahead(self) -> bool:
        """Read one more whole batch into the look-ahead buffer; return False at the end of the pass."""
        taken = self._whole.take()
        if taken is not None:
            self._ahead.append(taken[0])
        return taken is not None

    def _learn_layout(self) -> None:
        """Learn the batch layout from the first full batch, since a short batch could pass for a time-first batch.

        Raises:
            OptionsError: If a first pass has no full batch, unless the pass is a single short batch.
        """
        while len(self._ahead) < FIRST_BATCHES and self._read_ahead():
            if fits(self._ahead[-1], self.full):
                self.layout.take(self._ahead[-1], ALL_ROWS, self.full)
                return
        is_short = len(self._ahead) <= 1 and all(count_rows(batch, self.layout) < self.full for batch in self._ahead)
        if self.is_first and not is_short:
            self.layout.take(self._ahead[0], ALL_ROWS, self.full)

    def take_padding(self) -> tuple[Any, BatchMetadata]:
        raise DataError("mode='split': the stream is longer on another worker: let all yield the same batches")

    def regroup(self, worker: WorkerRank, steps: int) -> None:
        self.worker = worker
        state = self.state_dict(steps)
        self._whole.close()
        self._ahead.clear()
        self._whole = self.open_whole()
        self.load_state_dict([state], state)

    def state_dict(self, done: int) -> Tree:
        whole = self._whole.state_dict(self._whole.position - len(self._ahead) - (self.position - done))
        return {"position": done, "whole": whole, "layout": dict(self.layout.lengths)}

    def load_state_dict(self, states: Sequence[Tree], own: Tree | None) -> None:
        self.position = states[0]["position"]
        self.layout.lengths |= states[0].get("layout", {})
        self._whole.load_state_dict([states[0]["whole"]], states[0]["whole"])

    def close(self) -> None:
        self._whole.close()


class SliceCollator:
    """The `collate_fn` of a `CollatingShard`: it gives the user's function this worker's slice of the samples.

    A loader process has its own copy, and so keeps the shares with which the pass has begun.
    """

    def __init__(
        self, collate: Collate, reading: Reading, seed: int, splitter: Splitter, full: int, worker: WorkerRank
    ) -> None:
        self._collate = collate
        self._describe = partial(splitter.describe_part, full=full, worker=worker)
        self._collation = PartCollation(self._choose_rows, reading, seed)

    def _choose_rows(self, samples: int) -> slice:
        rows = self._describe(samples).rows
        assert rows is not None
        return rows

    def __call__(self, samples: list[Any]) -> tuple[StreamPart, BatchMetadata]:
        return self._collation(self._collate, samples), self._describe(len(samples))


class CollatingShard(RowsShard):
    """Reads all samples of a stream, and collates only this worker's.

    Given this worker's rank, `open_parts` opens the unsharded pass with a `SliceCollator`.
    """

    cuts_rows = False

    def __init__(self, open_parts: Callable[[WorkerRank], Shard], *arguments: Any) -> None:
        shard = weakref.proxy(self)  # a cycle would keep the loader's processes alive
        super().__init__(lambda: open_parts(shard.worker), *arguments)

    def take(self) -> tuple[Any, BatchMetadata] | None:
        taken = self._whole.take()
        if taken is None:
            return None
        (part, metadata), _ = taken
        if not self.position:
            self._first_batch = part.features + part.labels
        self.position += 1
        batch = part.collated
        if isinstance(batch, Collations):
            return batch.whole, metadata.with_collations(batch)
        return batch, metadata
