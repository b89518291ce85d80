"""The store of one slice: a `MasterStore` that clips by the norm of the whole gradient, and keeps its own average."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import replace

import torch
from torch import Tensor

from nnlo.algos import Update
from nnlo.algos.base import mean
from nnlo.comm.base import Transport
from nnlo.optim import Clip
from nnlo.roles.context import RankContext
from nnlo.roles.coordinator.accounting import ReceivedUpdate
from nnlo.roles.server.store import MasterStore, combined_info
from nnlo.roles.shards.optimizers import SliceOptimizerSpec
from nnlo.roles.shards.partition import slice_wire
from nnlo.tensors.missing import mark_missing
from nnlo.training.plan.job_plan import JobPlan


def squared_norm(gradient: Tensor, clip: Clip, frozen: Sequence[Sequence[int]]) -> float:
    """The square of the norm that `clip` limits: without the `frozen` ranges, and after clipping by value."""
    if frozen or clip.value is not None:
        gradient = gradient.clone()
        Clip(value=clip.value)(gradient)
        for start, stop in frozen:
            gradient[start:stop] = 0.0
    return float(torch.linalg.vector_norm(gradient, dtype=torch.promote_types(gradient.dtype, torch.float32))) ** 2


class SliceStore(MasterStore):
    """The store of the slice that this rank serves.

    Attributes:
        part: Its slice.
        norm: With --clip-norm, the norm of the next step's gradient over all slices.
        absent: The senders of the next step whose updates never arrived; they count as missing gradients.
        average: The moving average of the slice's weights, if one is kept.
    """

    def __init__(self, transport: Transport, job: JobPlan, context: RankContext) -> None:
        self.part = part = context.slices[transport.rank]
        self.norm = 0.0
        self.absent: Collection[int] = ()
        self.average: Tensor | None = None
        self._clip = job.optimizer.clip if job.optimizer else Clip()
        workers = job.topology.workers
        index = workers + transport.rank if transport.rank else 0  # further servers are numbered after the workers
        init = job.init_context(index, workers, part.layout, context.optimized)
        init = replace(init, optimizer=job.optimizer and SliceOptimizerSpec.for_slice(job.optimizer, part))
        super().__init__(job.server, context.plan, slice_wire(job, context.layout, part), init, transport.alloc)

    def squared_norm(self, updates: Sequence[ReceivedUpdate]) -> float:
        """This slice's share of the squared norm of the mean of these gradients; 0 without --clip-norm."""
        if self._clip.norm is None:
            return 0.0
        vectors = [Update(self._vector(each), combined_info([each], self._plan.weight_index)) for each in updates]
        vectors[0] = vectors[0]._replace(vector=vectors[0].vector.clone())  # the mean takes its memory
        return squared_norm(mean(vectors), self._clip, self.control.frozen)

    def update_average(self, decay: float) -> None:
        """Add the slice's weights after a step to their exponential moving average."""
        weights = self.arena.vector
        if self.average is None:
            self.average = weights.clone()
        else:
            self.average = self.average.lerp_(weights, 1 - decay)

    def _merge(self, updates: Sequence[Update], weights: Tensor) -> Tensor:
        merged = super()._merge(updates, weights)
        if self._clip.norm is not None:
            self._clip(merged, self.norm)
        return merged

    def _vector(self, update: ReceivedUpdate) -> Tensor:
        if update.info.sender in self.absent:
            return mark_missing(torch.empty_like(self.arena.vector))
        return super()._vector(update)
