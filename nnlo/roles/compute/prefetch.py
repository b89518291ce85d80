"""Reads a worker's next batches ahead: in the background, or while the worker waits for an exchange."""

from __future__ import annotations

from bisect import insort
from collections.abc import Iterable
from functools import partial

import torch

from nnlo.comm.base import Transport
from nnlo.data.batches.resident import ResidentData
from nnlo.data.loader import Batch, BatchLoader, PendingBatch, Submit
from nnlo.data.scheduler import BatchSpan
from nnlo.errors import DataError, LoaderKilled
from nnlo.io_errors import raise_if_io_error
from nnlo.logs import LOG
from nnlo.runtime.forks import EndForks

#: The number of batches to read ahead; with a user's own generator, all of them are held in memory.
DEPTH = 4


class Prefetcher:
    """Reads ahead in the spans of batches that were assigned to a worker.

    If it `skips_bad_batches`, a batch that cannot be read yields a placeholder instead of an error.

    Attributes:
        spans: The batches that have not been taken yet, in order.
        taken: The epoch and the number of the batch that was taken last.
    """

    def __init__(self, transport: Transport, loader: BatchLoader, skips_bad_batches: bool = False) -> None:
        self._transport = transport
        self.loader = loader
        self._skips_bad_batches = skips_bad_batches
        self._offload: Submit = partial(transport.offload, name="reading")
        self._pending: dict[tuple[int, int], PendingBatch] = {}  # by epoch and index
        self._skipped = 0
        self._resident: ResidentData | None = None
        self.spans: list[BatchSpan] = []
        self.taken = (0, 0)

    def add(self, span: BatchSpan) -> None:
        insort(self.spans, span)
        self._fill()

    def restart(self, spans: Iterable[BatchSpan]) -> None:
        """Drop all spans and what has been read ahead, and start to read `spans`."""
        self._pending.clear()
        self.loader.cancel_read_ahead()
        self.spans = sorted(spans)
        self._fill()

    async def next(self) -> Batch | None:
        """Take the next batch; None if the user's generator has ended, and with it the worker's part of the epoch."""
        span = self.spans[0]
        batch = await self.peek()
        self.taken = (span.epoch, span.first)
        del self._pending[self.taken]
        if batch is None:
            self.spans = [other for other in self.spans if other.epoch != span.epoch]
            self._pending = {key: pending for key, pending in self._pending.items() if key[0] != span.epoch}
        elif span.count > 1:
            self.spans[0] = BatchSpan(span.epoch, span.first + 1, span.count - 1)
        else:
            del self.spans[0]
        if self._resident and not self._resident.advance():
            self._resident = None
        self._fill()
        return batch

    def keep_on_device(self, batch: Batch, device: torch.device, free_bytes: float, passes: float) -> None:
        """Take later batches from a copy of the data on `device`, if `ResidentData.fits` with the other arguments."""
        if ResidentData.fits(self.loader, batch, free_bytes, passes):
            self._resident = ResidentData(self.loader, batch, device, self._offload)

    def drop_device_copy(self) -> None:
        """Free the memory that `keep_on_device` has taken."""
        self._resident = None
        self._pending.clear()

    def put_back(self, batch: Batch) -> None:
        """Make `batch` the next batch, under the number of the batch that was taken last."""
        insort(self.spans, BatchSpan(*self.taken, 1))
        self._pending[self.taken] = PendingBatch([], lambda: batch)

    async def peek(self) -> Batch | None:
        """The next batch, without taking it."""
        span = self.spans[0]
        return await self._await_batch(span.epoch, span.first, self._pending[span.epoch, span.first])

    async def read_whole(self, part: Batch) -> Batch:
        """The global batch of `part`, which was taken last."""
        whole = await self._await_batch(*self.taken, self.loader.read_whole(*self.taken, part, self._offload))
        assert whole is not None
        return whole

    async def _await_batch(self, epoch: int, index: int, pending: PendingBatch) -> Batch | None:
        for source in pending.sources:
            if not source.ready:
                with self._transport.trace.span("batch wait"):
                    await self._transport.wait([source])
        return self._assemble(epoch, index, pending)

    def assemble_next(self) -> Batch | None:
        """Assemble and return the next batch if its data have been read, else return None. This never waits."""
        if self.spans:
            span = self.spans[0]
            pending = self._pending[span.epoch, span.first]
            if all(source.ready for source in pending.sources):
                return self._assemble(span.epoch, span.first, pending)
        return None

    def locate(self, ahead: int) -> tuple[int, int]:
        """Return the epoch and the number of the batch after the next `ahead` batches.

        If no such batch is assigned, this is the first batch of the epoch after the last assigned batch.
        """
        for span in self.spans:
            if ahead < span.count:
                return span.epoch, span.first + ahead
            ahead -= span.count
        last_epoch = self.spans[-1].epoch if self.spans else self.taken[0]
        return last_epoch + 1, 0

    def known_size(self, epoch: int, index: int) -> int | None:
        """The size of a coming batch, if it is known without waiting; a worker's part does not show that size."""
        if not self._skips_bad_batches and (size := self.loader.batch_size(index)) is not None:
            return size
        pending = self._pending.get((epoch, index))
        if pending is None or self.loader.cut or not all(source.ready for source in pending.sources):
            return None
        batch = self._assemble(epoch, index, pending)
        return batch.samples if batch and batch.fault is None else None

    def _fill(self) -> None:
        """Start to read the next batches in order, as far as there is room. The first batch always gets room."""
        depth = 0
        for span in self.spans:
            epoch = span.epoch
            for index in range(span.first, span.stop):
                if (epoch, index) not in self._pending and not self._start_read(epoch, index):
                    if depth:
                        return
                    self._pending.clear()
                    self.loader.cancel_read_ahead()
                    self._start_read(epoch, index)
                depth += 1
                if depth == DEPTH:
                    return

    def _start_read(self, epoch: int, index: int) -> bool:
        """Start to read a batch; False if the loader has no room for it."""
        if self._resident and self._resident.is_complete:
            self._pending[epoch, index] = PendingBatch([], partial(self._resident.read, epoch, index))
            return True
        following = []
        for span in self.spans:
            if (span.epoch, span.stop) <= (epoch, index + 1):
                continue
            if span.first <= index and span.epoch == epoch:
                span = BatchSpan(epoch, index + 1, span.stop - index - 1)
            following.append(span)
        pending = self.loader.read_ahead(epoch, index, following, self._offload)
        if pending is not None:
            self._pending[epoch, index] = pending
        return pending is not None

    def _assemble(self, epoch: int, index: int, pending: PendingBatch) -> Batch | None:
        """The batch, or a placeholder if it is skipped. Raises DataError or OSError if it cannot be read."""
        if pending.is_assembled:
            return pending.batch
        try:
            with EndForks(), self._transport.trace.span("batch wait"):
                return pending.batch
        except (DataError, OSError) as error:
            raise_if_io_error("reading a batch", error)
            if isinstance(error, LoaderKilled):
                raise
            placeholder = self.loader.make_placeholder(epoch, index, str(error))
            if placeholder is None:
                raise
            if not self._skips_bad_batches:
                if isinstance(error, DataError) and isinstance(error.__context__, OSError):  # others name their fix
                    raise DataError(
                        f"{error}: resume with an intact copy of the file or, unless batches are split, with "
                        "--on-bad-file skip"
                    ) from None
                raise
            self._skipped += 1
            if self._skipped.bit_count() == 1:  # only the 1st, 2nd, 4th, 8th, ..., not to flood the log
                LOG.warning("%s: batches skipped on this rank so far: %d", error, self._skipped)
            self._pending[epoch, index] = PendingBatch([], lambda: placeholder)
            return placeholder
