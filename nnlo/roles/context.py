"""What a rank has at hand when training starts; `set_up` in `manager/setup/steps.py` finds it, step by step."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Protocol

import torch
from torch import nn

from nnlo.checkpoint.rescue import RescueFolder
from nnlo.checkpoint.restored import RestoredCheckpoint
from nnlo.comm.base import Transport, Waitable
from nnlo.comm.torch_group import TorchGroup
from nnlo.comm.unasked_group import GroupAdvice
from nnlo.data.loader import Batch
from nnlo.data.plan import TrainingDataPlan, ValidationDataPlan
from nnlo.logs import RunWarnings
from nnlo.model.global_batch.terms.form import FormKeys
from nnlo.model.local_state import LocalState
from nnlo.optim.groups import OptimizedModel
from nnlo.roles.common_weights import CommonStepper, CommonWeights
from nnlo.roles.plan import ExchangePlan
from nnlo.roles.replay import MessageOrder
from nnlo.roles.shared_store import SharedStoreMemory, StepBarrier
from nnlo.roles.team import Team
from nnlo.runtime.watchdog import Watchdog
from nnlo.storage.provenance import Provenance
from nnlo.tensors.flat import Layout
from nnlo.tensors.ownership import ModelTurn
from nnlo.tensors.slices import LayoutSlice
from nnlo.training.plan.holder import UNSET, FindingHolder
from nnlo.training.signals import SignalCatcher

#: Waits as `Transport.wait` of the given group does, without a deadline.
IdleWait = Callable[[Transport, Sequence[Waitable]], Awaitable[list[Waitable]]]


class LateTrial(Protocol):
    """Compares a batch with its parts during the training; see `manager/setup/division/late.py`."""

    signatures: set[int]

    def find_fault(self, part: Batch, epoch: int, form: FormKeys | None) -> str:
        """Return why batches must not be divided, or "". If all is well, `signatures` gets that of `form`."""


class RankContext(FindingHolder):
    """One rank's model, data and connections."""

    plan: ExchangePlan = UNSET
    train_data: TrainingDataPlan = UNSET
    val_data: ValidationDataPlan | None = UNSET
    #: With automatic batch shares, the most batches that any worker requests before it needs them.
    read_ahead: int = UNSET

    # The model.
    module: nn.Module = UNSET  # on `device`; a server other than rank 0 keeps none of its values
    device: torch.device = UNSET
    layout: Layout = UNSET  # where the parameters and buffers lie in flat memory
    optimized: OptimizedModel = UNSET  # what optimizers have to know of the model
    local_state: LocalState = UNSET  # the buffers and frozen parameters that are not exchanged
    #: On rank 0, its use of the model, if a worker in the same process trains the same object.
    turn: ModelTurn | None = UNSET
    late_trial: LateTrial | None = None  # on a rank that computes a part of each batch, repeats the set-up's comparison
    late_check: Callable[[], None] | None = None  # on such a rank, raises if the step has begun to read one of its logs

    # What connects this rank to other ranks, and to its process.
    exchange_group: Transport | None = UNSET  # the ranks that exchange updates; None on the members of a team
    team: Team | None = UNSET  # the ranks of this worker, if it has several
    torch_group: TorchGroup | None = None  # the workers' group, if their collectives go through torch.distributed
    group_advice: GroupAdvice | None = UNSET  # on every rank, what to say of the default group, if nnlo has started one
    message_order: MessageOrder = UNSET  # the order in which rank 0 receives messages
    idle_wait: IdleWait = UNSET  # how a worker waits for what rank 0 has to decide; it may validate meanwhile
    signals: SignalCatcher = UNSET  # the signals that preempt the job
    watchdog: Watchdog = UNSET  # ends this rank if it hangs
    #: What a worker adds to its state in a checkpoint; empty if all ranks share one process.
    warnings: RunWarnings = UNSET
    shares_cores: bool = UNSET  # whether the job has more threads than cores where this rank runs
    ranks_on_device: int = 1  # the number of ranks that compute on this rank's device
    loop_parts: Any = None  # on rank 0 of a custom loop, its `CoordinatorParts`, whose module imports this module

    # Where the centre weights lie.
    slices: tuple[LayoutSlice, ...] = ()  # the slice of each server, if there are several servers
    shared: SharedStoreMemory | None = None  # their memory, if workers apply their updates themselves
    barrier: StepBarrier | None = None  # collects the updates of a synchronous step in shared memory
    common_weights: CommonWeights | None = None  # on rank 0 and the worker in its process, if the two hold them once
    common_stepper: CommonStepper | None = None  # on the same two, that worker's optimizer

    # Checkpoints.
    #: On rank 0, a description of the model and the data, which is stored with the results.
    provenance: Provenance = UNSET
    checkpointing: bool = UNSET  # whether the user has asked to save or to restore checkpoints
    resuming: bool = False  # whether the training resumes from a checkpoint
    restored: RestoredCheckpoint | None = None  # that checkpoint, on rank 0
    rescue: RescueFolder | None = UNSET  # where a run without a checkpoint folder saves a rescue checkpoint, if it does
    #: Whether rank 0 and the workers may exchange states: for checkpoints, a rescue or a replay.
    sends_states: bool = UNSET
    #: On the first worker, `StateGiver.offer_if_needed`, if rank 0 is another process.
    offer_state: Callable[[], Awaitable[None]] | None = None
