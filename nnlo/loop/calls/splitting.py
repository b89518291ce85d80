"""`Run.split`: the local batch of a global batch that the script has made itself."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from nnlo.combinations import NO_SPLIT, refuse
from nnlo.data.datasets.layout import BatchLayout, describe_batch
from nnlo.loop.collectives import Collectives
from nnlo.loop.data.queue import BatchQueue
from nnlo.loop.data.split import Splitter, count_rows
from nnlo.loop.generators import LOOSE_PART
from nnlo.loop.handover import Stage
from nnlo.tensors.structure import clone_batch, map_tensors

#: A local batch, and its rows in the global batch.
_Part = tuple[Any, slice]


class DrawnBatches:
    """Cuts the batches that come from no prepared loader, and queues the local ones as a loader would."""

    def __init__(self, collectives: Collectives) -> None:
        self._collectives = collectives
        self._driver = collectives.driver
        self._fetcher = collectives.fetcher
        self._progress = collectives.progress
        self._state = collectives.state
        self._layouts: dict[object, BatchLayout] = {}  # for each kind of batch

    def split(self, batch: Any) -> Any:
        """Broadcast the first worker's batch, and return this worker's slice of it."""
        splitter = self._fetcher.splitter or refuse(NO_SPLIT)
        if self._driver.worker.world_size > 1:
            batch = self._broadcast_batch(batch)
        layout = self._layouts.setdefault(describe_batch(batch), BatchLayout())
        take = self._take_for_training if torch.is_grad_enabled() else self._take_for_evaluation
        part, rows = take(splitter, layout, batch, count_rows(batch, layout))
        self._fetcher.note_drawn_part(part, rows.stop - rows.start)

        state = self._state
        state.generators.hold(LOOSE_PART)
        if self._driver.handover.stage is Stage.SETUP and state.iterators.drawn.waiting and state.objects.optimizers:
            self._progress.seeding.begin_stream()  # a loop over a plain range starts only with its first loss
        return part

    def _broadcast_batch(self, batch: Any) -> Any:
        """Return the first worker's batch; tensors that were on its GPU are moved to this worker's device."""
        call = "calls run.split()"
        traits: list[tuple[bool, bool, bool]] = []  # what the copy of each tensor does not show

        def download(tensor: Tensor) -> Tensor:
            traits.append((tensor.is_cpu, tensor.requires_grad, tensor.is_leaf))
            return tensor.detach().to("cpu", copy=True)  # a view would travel with all of its storage

        if self._driver.worker.rank == 0:
            self._collectives.broadcast((map_tensors(batch, download), traits), call)
            return batch
        if (received := self._collectives.broadcast(None, call)) is None:  # the first worker is lost
            return batch
        first, first_traits = received
        remaining = iter(first_traits)

        def restore(tensor: Tensor) -> Tensor:
            is_on_host, requires_grad, is_leaf = next(remaining)
            placed = tensor if is_on_host else tensor.to(self._driver.device)
            placed.requires_grad_(requires_grad)
            return placed if is_leaf else clone_batch(placed)  # the script could not write to a leaf

        return map_tensors(first, restore)

    def _take_for_training(self, splitter: Splitter, layout: BatchLayout, batch: Any, samples: int) -> _Part:
        """Return the local batch, which waits in the queue for its loss."""
        worker = self._driver.worker
        iterators = self._state.iterators
        full = splitter.choose_full_size(samples, iterators.drawn_size, worker.world_size)
        if samples > iterators.drawn_size:
            splitter.warn_of_uneven_parts(splitter.ready_size or samples, worker)
        metadata = splitter.describe_part(samples, full, worker)
        assert metadata.rows is not None
        part = layout.take(batch, metadata.rows, samples)
        iterators.drawn_size = max(iterators.drawn_size, samples)
        iterators.drawn.is_advanced = True
        iterators.append(iterators.drawn, part, metadata)
        iterators.track_padding()
        self._progress.warnings.check_drawn_size()
        return part, metadata.rows

    def _take_for_evaluation(self, splitter: Splitter, layout: BatchLayout, batch: Any, samples: int) -> _Part:
        """Return the local batch, for which no loss is expected."""
        worker = self._driver.worker
        iterators = self._state.iterators
        full = max(samples, worker.world_size)
        splitter = splitter.for_evaluation(samples, worker.world_size)
        rows = splitter.cut(samples, full, worker)[worker.rank]
        part = layout.take(batch, rows, samples)
        queue = BatchQueue() if iterators.drawn_size else iterators.drawn  # a script may draw all batches this way
        queue.take(iterators.append(queue, part, splitter.describe_part(samples, full, worker)))
        self._state.note_split_evaluation()
        self._fetcher.on_part(self._driver.at_close)
        return part, rows
