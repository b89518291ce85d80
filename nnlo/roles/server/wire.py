"""The layout of messages between a master and its workers: plain vectors, or compressed by a codec."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property
from typing import Any

from torch import Tensor

from nnlo.comm.messages import BatchedHeaderLayout
from nnlo.compress import Codec
from nnlo.compress.levels import IntegerLevels
from nnlo.roles.plan import Backend, ExchangePlan
from nnlo.tensors.flat import HEADER_BYTES, Arena, Layout
from nnlo.training.plan.job_plan import JobPlan


@dataclass(frozen=True)
class WireFormat:
    """Lays out updates, replies, and the weights to start from, which are never compressed.

    Attributes:
        sums: The number of float64 numbers beside the vector: the sums of loss and metrics, or `rows`.
        update_codec: The codec of updates, if they are compressed.
        reply_codec: The codec of replies, if they are compressed.
        levels: The integer type of updates that lie in shared memory, if they have one.
        rows: The header and sums of each worker, in messages of an aggregator.
        shares_weights: The centre weights are in shared memory, so no reply carries them.
    """

    layout: Layout
    sums: int
    update_codec: Codec[Any] | None = None
    reply_codec: Codec[Any] | None = None
    levels: IntegerLevels | None = None
    rows: BatchedHeaderLayout | None = None
    shares_weights: bool = False

    @classmethod
    def for_messages(cls, job: JobPlan, layout: Layout) -> WireFormat:
        """The format between a worker and its master or aggregator, if they share no memory."""
        return cls(layout, len(job.sum_names), job.server.wire(layout), job.server.reply_wire(layout))

    @classmethod
    def for_worker(cls, job: JobPlan, plan: ExchangePlan, layout: Layout) -> WireFormat:
        """The format between a worker and its master or aggregator, with the plan's backend."""
        algorithm = job.server
        sums = len(job.sum_names)
        if plan.backend is Backend.SHARED_MEMORY:  # updates are read where their workers leave them
            levels = algorithm.shared_wire(layout)
            return cls(layout, sums, update_codec=levels, levels=levels, shares_weights=True)
        return cls(layout, sums, algorithm.wire(layout), algorithm.reply_wire(layout), shares_weights=plan.is_in_place)

    @classmethod
    def for_aggregator(cls, job: JobPlan, plan: ExchangePlan, layout: Layout, workers: int) -> WireFormat:
        """The format between the master and an aggregator of that many workers.

        Combined updates are never compressed, and the aggregator computes the delta of each of its workers itself.
        """
        rows = BatchedHeaderLayout(workers, len(job.sum_names))
        reply_codec = None if plan.replies_delta else job.server.reply_wire(layout)
        return cls(layout, rows.numbers, reply_codec=reply_codec, rows=rows)

    @cached_property
    def weights_bytes(self) -> int:
        return self._nbytes(None)

    @cached_property
    def update_bytes(self) -> int:
        return self._nbytes(self.update_codec, is_update=True)

    @cached_property
    def reply_bytes(self) -> int:
        return self._nbytes(self.reply_codec)

    @property
    def longest_reply_bytes(self) -> int:
        """The room for any message to a worker: a codec may enlarge a vector."""
        return HEADER_BYTES if self.shares_weights else max(self.weights_bytes, self.reply_bytes)

    def weights_arena(self, storage: Tensor) -> Arena:
        return Arena(self.layout, self.sums, storage)

    def update_arena(self, storage: Tensor) -> Arena:
        encoded = self.update_codec.nbytes if self.update_codec else None
        return Arena(self.layout, self.sums, storage, encoded, is_update=True)

    def reply_arena(self, storage: Tensor) -> Arena:
        return Arena(self.layout, self.sums, storage, self.reply_codec.nbytes if self.reply_codec else None)

    def plain_vector(self, update: Arena) -> Tensor:
        """The vector of an update that needs no decoding."""
        return self.levels.levels(update.payload) if self.levels else update.vector

    def _nbytes(self, codec: Codec[Any] | None, is_update: bool = False) -> int:
        return Arena.nbytes(self.layout, self.sums, codec.nbytes if codec else None, is_update)
