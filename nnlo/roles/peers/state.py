"""What a peer carries from one round to the next: its copy of the model, and the counters that all peers agree on."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import torch
from torch import Tensor

from nnlo.algos import InitContext
from nnlo.comm.base import Transport
from nnlo.comm.messages import Flag
from nnlo.roles.compute.stats import RoundStats
from nnlo.roles.compute.team_engine import choose_engine
from nnlo.roles.context import RankContext
from nnlo.roles.optimizer_state import has_replicated_optimizer
from nnlo.roles.peers.window import count_report_numbers, has_windows
from nnlo.roles.sync_points import SyncPointSchedule
from nnlo.storage.serialize import algorithm_state_dict, split_replicated
from nnlo.tensors.flat import Arena
from nnlo.tensors.placement import HOST
from nnlo.tensors.staging import Staging
from nnlo.training.plan.job_plan import JobPlan

#: The rounds of a worker that has no weights yet.
NOT_BEGUN = -1
#: The parts of an arena that make up the model.
MODEL_PARTS = ("vector", "buffers", "counters")
#: Room at the end of a full report for the algorithm's report, as JSON.
_TEXT_BYTES = 1 << 16


def has_average_on_worker(job: JobPlan, transport: Transport) -> bool:
    """Whether the first worker keeps the moving average of `ema`. If that worker may be lost, rank 0 does."""
    return job.config.ema is not None and has_windows(job, transport) and not job.kind.is_loop


class FullReport:
    """The sections of a full report: the rounds of a window, the model, its moving average, and a text.

    If the weights are common, they lie outside the report. `transport` is the group of rank 0 and the workers.

    Attributes:
        arena: The rounds, as its `sums`, and the model.
        average: The moving average, shape (n,); empty unless `has_average_on_worker`.
        text_start: Where the algorithm's report begins, in bytes.
    """

    def __init__(
        self, job: JobPlan, context: RankContext, transport: Transport, workers: int, allocate: Callable[[int], Tensor]
    ) -> None:
        layout = context.layout
        common = context.common_weights
        numbers = count_report_numbers(job, transport, workers)
        encoded = 0 if common else None
        average_start = Arena.nbytes(layout, numbers, encoded)
        average_bytes = layout.numel * layout.dtype.itemsize if has_average_on_worker(job, transport) else 0
        self.text_start = average_start + average_bytes
        memory = allocate(self.text_start + _TEXT_BYTES)
        self.arena = Arena(layout, numbers, memory, encoded)
        if common:
            self.arena.vector = common.arena.vector
        self.average = memory[average_start : self.text_start].view(layout.dtype)


@dataclass
class RoundState:
    """How far the run has come. Between two rounds, this is the same on all workers."""

    sync_points: SyncPointSchedule  # when rank 0 needs a full report
    rounds: int = NOT_BEGUN  # those that are completed
    version: int = 0  # the rounds whose updates were applied; until its result is read, a round counts as such
    epoch: int = 0  # that of the next round
    samples_done: int = 0  # by all workers
    batches_done: int = 0
    lr_factor: float = 1.0  # the schedule's factor of the learning rate
    bad_in_a_row: int = 0  # the non-finite updates since the last step, counted as rank 0 does
    too_many_bad_updates: bool = False  # whether rank 0 will end the run because of them
    in_round: bool = False
    stats: list[RoundStats] = field(default_factory=list)  # what each worker did in the last round
    flags: int = Flag.NONE  # `Flag.NON_FINITE` if the sum of that round's updates was dropped
    report: dict[str, Any] = field(default_factory=dict)  # the algorithm's, if an epoch ended at the last full report

    def state_dict(self) -> dict[str, Any]:
        """The counters for a checkpoint. The keys are part of the file format."""
        return {
            "clock": self.samples_done,
            "batches": self.batches_done,
            "version": self.version,
            "bad_in_a_row": self.bad_in_a_row,
            "factor": self.lr_factor,
            "marks": self.sync_points.state_dict(),
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self.samples_done = state["clock"]
        self.batches_done = state["batches"]
        self.version = state["version"]
        self.bad_in_a_row = state["bad_in_a_row"]
        self.lr_factor = state["factor"]
        self.sync_points.load_state_dict(state["marks"])


class LocalModel:
    """A peer's weights, gradient and update, the engine that computes them, and the algorithm's state.

    All are on the rank's device. On the CPU, the transport allocates them, so that they are exchanged without a copy.

    Attributes:
        full_report: A message for rank 0 in the host's memory.
        host_arena: The buffers and the weights in the host's memory, within `full_report` unless they are common.
        arena: The buffers and the weights on the device; on the CPU, `host_arena` itself.
        x: The weights, shape (n,).
        average: On the first worker, the moving average of the weights; None until it has begun.
        host_sums: The copy of `metric_sums` on the host; on the CPU, the same tensor.
    """

    def __init__(self, transport: Transport, job: JobPlan, context: RankContext, init: InitContext) -> None:
        plan = context.plan
        sums = len(job.sum_names)
        self._algorithm = job.algorithm
        self.staging = Staging(context.device)
        self.full_report = FullReport(job, context, transport, init.workers, transport.alloc)
        self.average: Tensor | None = None
        common = context.common_weights
        self.arena = self.host_arena = common.arena if common else self.full_report.arena
        allocate: Callable[[int], Tensor] = transport.alloc
        if context.device != HOST:
            allocate = partial(torch.zeros, dtype=torch.uint8, device=context.device)
            self.arena = Arena(context.layout, 0, allocate(Arena.nbytes(context.layout, 0)))
        self.x = x = self.arena.vector
        self.gradient = self.update = common.gradient if common else allocate(x.nbytes).view(x.dtype)
        if not plan.gradient_is_update:
            self.update = allocate(plan.vectors * x.nbytes).view(x.dtype)
        self.host_sums = torch.zeros(sums, dtype=torch.float64, device="cpu")
        self.metric_sums = self.staging.mirror(self.host_sums)
        make_engine = choose_engine(job, context)
        self.engine = make_engine(transport, job, context, x, self.gradient, self.arena, self.metric_sums)
        self.state = job.algorithm.init(x, self.update, init)
        if context.common_stepper and has_replicated_optimizer(job, context):
            context.common_stepper.optimizer = self.state["optimizer"]

    def fill_full_report(self) -> None:
        """Bring the model and the moving average in `full_report` up to date."""
        self.gather_int_buffers()
        if self.average is not None:
            self.staging.start_download(self.full_report.average, self.average)
        self.staging.download((self.host_arena.body, self.arena.body))
        if self.host_arena is not self.full_report.arena:
            self.full_report.arena.copy_buffers(self.host_arena)

    def begin_average(self, weights: Tensor) -> None:
        """Start the moving average from these weights."""
        self.average = (self.full_report.average if self.x.is_cpu else torch.empty_like(self.x)).copy_(weights)

    def update_average(self, decay: float, is_applied: Tensor | None) -> None:
        """After a step, add the weights to their moving average. `is_applied` is on a device, if only that knows."""
        if self.average is not None:
            self.average.lerp_(self.x, 1 - decay if is_applied is None else is_applied.to(self.x.dtype) * (1 - decay))
        elif is_applied is None or is_applied:
            self.begin_average(self.x)

    def gather_int_buffers(self) -> None:
        """Copy the module's integer buffers into the arena; its weights and float buffers lie there anyway."""
        self.engine.flat.gather(self.arena.counters)

    def make_update(self) -> Tensor:
        """The algorithm's update, in the memory from which it is exchanged; integers are packed from their own."""
        update = self._algorithm.send(self.x, self.state)
        in_place = update.data_ptr() == self.update.data_ptr() or not update.is_floating_point()
        if in_place:
            return update
        return self.update.copy_(update)

    def load_weights(self, parts: Mapping[str, Tensor]) -> None:
        """Copy some of `MODEL_PARTS` into the arena."""
        for name, values in parts.items():
            getattr(self.arena, name).copy_(values)

    def start(self) -> None:
        """Start from the weights and buffers in the arena."""
        self._algorithm.start(self.x, self.x, self.state)
        self.engine.flat.write_counters(self.arena.counters)

    def split_state(self) -> tuple[dict[str, Any], dict[str, Any]]:
        """The algorithm's state: what is this worker's own, and what is replicated on all."""
        return split_replicated(algorithm_state_dict(self._algorithm, self.state, self.update), self._algorithm.alike)
