"""What a rank has at hand when training starts; `nnlo.manager.preflight` builds it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import nn

from nnlo.comm.base import Transport, Waitable
from nnlo.comm.torch_group import TorchGroup
from nnlo.comm.unasked_group import GroupAdvice
from nnlo.data.plan import TrainingDataPlan, ValidationDataPlan
from nnlo.logs import RunWarnings
from nnlo.model.local_state import LocalState
from nnlo.optim.groups import OptimizedModel
from nnlo.reporting.rescue import RescueFolder
from nnlo.resume.checkpoint import RestoredCheckpoint
from nnlo.roles.common_weights import CommonStepper, CommonWeights
from nnlo.roles.plan import ExchangePlan
from nnlo.roles.replay import MessageOrder
from nnlo.roles.shared_store import SharedStoreMemory, StepBarrier
from nnlo.roles.team import Team
from nnlo.runtime.watchdog import Watchdog
from nnlo.storage.provenance import Provenance
from nnlo.tensors.flat import Layout
from nnlo.tensors.ownership import ModelTurn
from nnlo.tensors.placement import HOST
from nnlo.tensors.slices import LayoutSlice
from nnlo.training.signals import SignalCatcher

#: Waits as `Transport.wait` of the given group does, without a deadline.
IdleWait = Callable[[Transport, Sequence[Waitable]], Awaitable[list[Waitable]]]


@dataclass(frozen=True)
class RankContext:
    """One rank's model, data and connections.

    Attributes:
        plan: The exchange protocol.
        module: The model, on `device`; on a server other than rank 0, nothing of its values.
        layout: Where its parameters and buffers lie in flat memory.
        optimized: What optimizers have to know of it.
        train_data: The training data.
        val_data: The validation data, if there are any.
        exchange_group: The ranks that exchange updates; None on the members of a team.
        team: The ranks of this worker, if it has several.
        local_state: The buffers and frozen parameters that are not exchanged.
        shared: The memory of the centre weights, if workers apply their updates themselves.
        barrier: Collects the updates of a synchronous step in shared memory.
        checkpointing: Whether the user has asked to save or to restore checkpoints.
        sends_states: Whether rank 0 and the workers may exchange states: for those, for a rescue, or in a replay.
        rescue: Where a run without a checkpoint folder saves a rescue checkpoint; None if it saves none.
        resuming: Whether training resumes from a checkpoint.
        restored: On rank 0, the checkpoint that training resumes from.
        signals: The signals that preempt the job.
        message_order: The order in which rank 0 receives messages.
        watchdog: Ends this rank if it hangs.
        device: What this rank computes on.
        turn: On rank 0, its use of the model, if a worker in its process trains the same object.
        common_weights: On rank 0 and the worker in its process, the weights, if the two hold them once.
        common_stepper: On rank 0 and the worker in its process, that worker's optimizer.
        torch_group: The workers' group in torch.distributed, if their collectives go that way.
        group_advice: On every rank, what to say of the default group, if nnlo has started one for itself.
        slices: The slice of each server, if there are several.
        loop_parts: On rank 0 of a custom loop, its `CoordinatorParts`, whose module imports this one.
        provenance: On rank 0, a description of the model and the data, which is stored with the results.
        shares_cores: Whether the job has more threads than cores where this rank runs.
        read_ahead: With automatic batch shares, the most batches that any worker requests before it needs them.
        warnings: Those that a worker adds to its state in a checkpoint; none if all ranks share one process.
        idle_wait: How a worker waits for what rank 0 has to decide; it may validate meanwhile.
        offer_state: On the first worker, `StateGiver.offer_if_needed`, if rank 0 is another process.
    """

    plan: ExchangePlan
    module: nn.Module
    layout: Layout
    optimized: OptimizedModel
    train_data: TrainingDataPlan
    val_data: ValidationDataPlan | None
    exchange_group: Transport | None
    team: Team | None
    local_state: LocalState
    shared: SharedStoreMemory | None = None
    barrier: StepBarrier | None = None
    checkpointing: bool = False
    sends_states: bool = False
    rescue: RescueFolder | None = None
    resuming: bool = False
    restored: RestoredCheckpoint | None = None
    signals: SignalCatcher = field(default_factory=SignalCatcher)
    message_order: MessageOrder = field(default_factory=MessageOrder)
    watchdog: Watchdog = field(default_factory=Watchdog)
    device: torch.device = HOST
    turn: ModelTurn | None = None
    common_weights: CommonWeights | None = None
    common_stepper: CommonStepper | None = None
    torch_group: TorchGroup | None = None
    group_advice: GroupAdvice | None = None
    slices: tuple[LayoutSlice, ...] = ()
    loop_parts: Any = None
    provenance: Provenance = field(default_factory=dict)
    shares_cores: bool = False
    read_ahead: int = 0
    warnings: RunWarnings = field(default_factory=RunWarnings)
    idle_wait: IdleWait = field(default=lambda transport, sources: transport.wait(sources))
    offer_state: Callable[[], Awaitable[None]] | None = None
