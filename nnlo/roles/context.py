"""What a rank has at hand when training starts; `set_up` in `manager/setup/steps.py` finds it, step by step."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Any, Protocol, TypedDict, Unpack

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
from nnlo.training.plan.holder import FieldOf, FindingHolder, FoundByStep, ObjectOf
from nnlo.training.signals import SignalCatcher


@dataclass(frozen=True)
class RankModel:
    """This rank's model.

    Attributes:
        module: The model, on `device`. A server other than rank 0 keeps none of the model's values.
        layout: Where the parameters and buffers lie in flat memory.
        optimized: What optimizers have to know of the model.
        local_state: The buffers and frozen parameters that are not exchanged.
        turn: On rank 0, its use of the model, if a worker in the same process trains the same object.
    """

    module: nn.Module
    device: torch.device
    layout: Layout
    optimized: OptimizedModel
    local_state: LocalState
    turn: ModelTurn | None


@dataclass(frozen=True)
class Links:
    """What connects this rank to other ranks, and to its process.

    Attributes:
        exchange_group: The ranks that exchange updates; None on the members of a team.
        team: The ranks of this worker, if it has several.
        signals: The signals that preempt the job.
        watchdog: Ends this rank if it hangs.
        warnings: What a worker adds to its state in a checkpoint; empty if all ranks share one process.
    """

    exchange_group: Transport | None
    team: Team | None
    signals: SignalCatcher
    watchdog: Watchdog
    warnings: RunWarnings


@dataclass(frozen=True)
class Centre:
    """The weights that several roles share without messages.

    Attributes:
        shared: The memory of the centre weights, if workers apply their updates themselves.
        barrier: Collects the updates of a synchronous step in shared memory.
        common_weights: On rank 0 and the worker in its process, the weights, if the two hold them once.
        common_stepper: On rank 0 and the worker in its process, that worker's optimizer.
    """

    shared: SharedStoreMemory | None = None
    barrier: StepBarrier | None = None
    common_weights: CommonWeights | None = None
    common_stepper: CommonStepper | None = None


@dataclass(frozen=True)
class SavedRun:
    """The checkpoint that the training resumes from.

    Attributes:
        resuming: Whether there is such a checkpoint.
        restored: The checkpoint, on rank 0.
    """

    resuming: bool = False
    restored: RestoredCheckpoint | None = None


@dataclass(frozen=True)
class Route:
    """The workers' use of torch.distributed.

    Attributes:
        torch_group: The workers' group, if their collectives go through torch.distributed.
        group_advice: On every rank, what to say of the default group, if nnlo has started one for itself.
    """

    torch_group: TorchGroup | None
    group_advice: GroupAdvice | None


@dataclass(frozen=True)
class Waiting:
    """How a worker waits for what rank 0 has to decide. It may validate meanwhile.

    Attributes:
        idle_wait: Waits as `Transport.wait` of the given group does, without a deadline.
    """

    idle_wait: IdleWait


#: The type of `Waiting.idle_wait`.
IdleWait = Callable[[Transport, Sequence[Waitable]], Awaitable[list[Waitable]]]


class LateTrial(Protocol):
    """Compares a batch with its parts during the training; see `manager/setup/division/late.py`."""

    signatures: set[int]

    def find_fault(self, part: Batch, epoch: int, form: FormKeys | None) -> str:
        """Return why batches must not be divided, or "". If all is well, `signatures` gets that of `form`."""

    def save_variables(self) -> Callable[[], None]:
        """Return a function that gives the variables which a step changes their present values."""


class RankFindings(TypedDict, total=False):
    """The steps that add to a `RankContext`, in their order, each with what it returns.

    An object is final after the last step that names its class here.
    """

    slices: tuple[LayoutSlice, ...]
    centre: tuple[Centre, ExchangePlan]
    server_model: RankModel
    provenance: Provenance
    saved_run: SavedRun
    checkpointing: bool
    read_ahead: int
    sample_order: TrainingDataPlan
    sample_sizes: TrainingDataPlan
    shares_cores: bool
    ranks_on_device: int
    message_order: MessageOrder
    route: tuple[Route, ExchangePlan]
    routed_data: TrainingDataPlan
    rescue: RescueFolder | None
    sends_states: bool
    late_trial: LateTrial | None
    # A custom loop connects its scripts.
    script_model: RankModel
    loop_parts: Any
    script_waiting: Waiting
    script_states: SavedRun
    # `run_role` starts a worker's helpers.
    assistant: Waiting
    offer_state: Callable[[], Awaitable[None]] | None


class RankContext(FindingHolder):
    """One rank's model, data and connections.

    Each attribute names the object that it comes from, and `RankFindings` lists the steps that decide these objects.

    Attributes:
        slices: The slice of each server, if there are several servers.
        provenance: On rank 0, a description of the model and the data, which is stored with the results.
        checkpointing: Whether the user has asked to save or to restore checkpoints.
        read_ahead: With automatic batch shares, the most batches that any worker requests before it needs them.
        shares_cores: Whether the job has more threads than cores where this rank runs.
        ranks_on_device: The number of ranks that compute on this rank's device.
        message_order: The order in which rank 0 receives messages.
        rescue: Where a run without a checkpoint folder saves a rescue checkpoint; None if it saves none.
        sends_states: Whether rank 0 and the workers may exchange states: for checkpoints, a rescue or a replay.
        late_trial: On a rank that computes a part of each batch, what repeats the set-up's comparison, if anything.
        loop_parts: On rank 0 of a custom loop, its `CoordinatorParts`, whose module imports this module.
        offer_state: On the first worker, `StateGiver.offer_if_needed`, if rank 0 is another process.
    """

    plan = ObjectOf(ExchangePlan)
    train_data = ObjectOf(TrainingDataPlan)
    val_data = FoundByStep[ValidationDataPlan | None]()

    model = ObjectOf(RankModel)
    module = FieldOf[nn.Module](RankModel)
    device = FieldOf[torch.device](RankModel)
    layout = FieldOf[Layout](RankModel)
    optimized = FieldOf[OptimizedModel](RankModel)
    local_state = FieldOf[LocalState](RankModel)
    turn = FieldOf[ModelTurn | None](RankModel)

    exchange_group = FieldOf[Transport | None](Links)
    team = FieldOf[Team | None](Links)
    signals = FieldOf[SignalCatcher](Links)
    watchdog = FieldOf[Watchdog](Links)
    warnings = FieldOf[RunWarnings](Links)

    shared = FieldOf[SharedStoreMemory | None](Centre)
    barrier = FieldOf[StepBarrier | None](Centre)
    common_weights = FieldOf[CommonWeights | None](Centre)
    common_stepper = FieldOf[CommonStepper | None](Centre)

    resuming = FieldOf[bool](SavedRun)
    restored = FieldOf[RestoredCheckpoint | None](SavedRun)
    torch_group = FieldOf[TorchGroup | None](Route)
    group_advice = FieldOf[GroupAdvice | None](Route)
    idle_wait = FieldOf[IdleWait](Waiting)

    slices = FoundByStep[tuple[LayoutSlice, ...]](default=())
    provenance = FoundByStep[Provenance]()
    checkpointing = FoundByStep[bool]()
    read_ahead = FoundByStep[int]()
    shares_cores = FoundByStep[bool]()
    ranks_on_device = FoundByStep[int](default=1)
    message_order = FoundByStep[MessageOrder]()
    rescue = FoundByStep[RescueFolder | None]()
    sends_states = FoundByStep[bool]()
    late_trial = FoundByStep[LateTrial | None](default=None)
    loop_parts = FoundByStep[Any](default=None)
    offer_state = FoundByStep[Callable[[], Awaitable[None]] | None](default=None)

    @classmethod
    def of(
        cls,
        plan: ExchangePlan,
        model: RankModel,
        links: Links,
        train_data: TrainingDataPlan,
        val_data: ValidationDataPlan | None,
    ) -> RankContext:
        """Return the context of a rank that has just connected to the other ranks."""
        waiting = Waiting(lambda transport, sources: transport.wait(sources))
        return cls({"val_data": val_data}).trying(plan, model, links, train_data, SavedRun(), waiting)

    def add(self, **findings: Unpack[RankFindings]) -> RankContext:
        """Return the context with what a step of the set-up has found."""
        return self._add(findings)
