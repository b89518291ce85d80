"""Sets up all ranks for training: they inspect the data, build the model, and agree that they can start."""

from __future__ import annotations

import copy
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from nnlo.algos import Pattern
from nnlo.comm.agreement import all_gather_object, raise_on_all, run_on_all
from nnlo.comm.base import Transport
from nnlo.data.loader import Batch, as_batch
from nnlo.errors import OptionsError
from nnlo.logs import LOG
from nnlo.manager.data_probe import ProbeBatch, add_data_hint
from nnlo.manager.data_setup import TrainingDataPlan, ValidationDataPlan, training_intake, validation_intake
from nnlo.model import GradientStep, Replica, check_amp, check_fit, check_gradient, replica_of, user_code
from nnlo.model.checks import unused_parameters
from nnlo.model.step import enter_training
from nnlo.optim import Group, OptimizerSpec, groups_of
from nnlo.optim.groups import without_decay
from nnlo.roles.replay import MessageOrder
from nnlo.roles.shared_store import SharedParameterStore, shared_centre
from nnlo.roles.team import Team, form_crew, form_team
from nnlo.roles.time_slice import TimeSlice
from nnlo.runtime.watchdog import Watchdog
from nnlo.tensors.flat import Layout
from nnlo.training.checkpoint.contents import Restored, fingerprint
from nnlo.training.config.devices import CPU
from nnlo.training.job import Job
from nnlo.training.seeds import Purpose, derived, seed_everything
from nnlo.training.signals import Signals


@dataclass(frozen=True)
class RankContext:
    """What a rank needs to start training.

    `crew`: the ranks that exchange updates, None on members of teams; `team`: the ranks of this worker, None if it has
    only one. `centre`: what the crew shares if workers apply their updates themselves. `keeps`: whether rank 0 and the
    workers exchange states for checkpoints; `restores`: whether training resumes from one, which is `restored` on rank
    0. `signals`: those that tell the job to leave. `turns`: the order in which rank 0 takes messages. `watchdog`: ends
    this rank if it hangs. `replica`: the model's copy on this rank's GPU, None without one. `time_slice`: its turns on
    a core.
    """

    module: nn.Module
    layout: Layout
    groups: tuple[Group, ...]
    intake: TrainingDataPlan
    validation: ValidationDataPlan | None
    crew: Transport | None
    team: Team | None
    centre: SharedParameterStore | None = None
    keeps: bool = False
    restores: bool = False
    signals: Signals = field(default_factory=Signals)
    restored: Restored | None = None
    turns: MessageOrder = field(default_factory=MessageOrder)
    watchdog: Watchdog = field(default_factory=Watchdog)
    replica: Replica | None = None
    time_slice: TimeSlice = field(default_factory=TimeSlice)

    def fingerprint(self, job: Job) -> dict[str, Any]:
        """What a checkpoint or a record tells of the job that wrote it."""
        intake = self.intake
        return fingerprint(job, self.layout, intake.samples, intake.grain, intake.files, intake.order)

    @property
    def common(self) -> Tensor | None:
        """The memory of the centre weights, if the crew shares it."""
        return self.centre.weights if self.centre else None

    @property
    def slots(self) -> Mapping[int, Tensor]:
        """The memory for each worker's update, by its peer id, where the crew shares it."""
        return self.centre.gathering.slots if self.centre and self.centre.gathering else {}


async def prepare(transport: Transport, job: Job, device: str = CPU) -> RankContext:
    """Set up this rank, which computes on `device`. Raises the same NnloError on every rank if one cannot start."""
    await run_on_all(transport, partial(job.algorithm.check, job.topology.workers, job.epochs))
    intake = await training_intake(transport, job)
    validation = await validation_intake(transport, job, intake.held_out, intake.sample)
    module = await run_on_all(transport, partial(build_model, job))
    layout, groups = await run_on_all(transport, partial(make_layout, job, module, intake.sample))
    await same_model(transport, layout)
    if job.torch_optimizer is not None and decays(job.torch_optimizer, groups):
        groups = await exclude_unused_from_decay(transport, job, module, layout, groups, intake.sample)
    if validation and validation.sample:
        await run_on_all(transport, partial(try_validation, job, module, layout, validation.sample, intake.sample))
    replica = await run_on_all(transport, partial(replica_on, device, job, module, layout, intake.sample))
    node = job.topology.nodes[transport.rank]
    lead = transport.peers[node.team[0]] if node.team else transport.id
    seed_everything(*(derived(job.seed, Purpose.RANK, peer) for peer in (transport.id, lead)))
    crew, team = await form_crew(transport, job, node), await form_team(transport, job, node)
    centre = await shared_centre(transport, crew, job, layout, groups)
    return RankContext(module, layout, groups, intake, validation, crew, team, centre, replica=replica)


def replica_on(device: str, job: Job, module: nn.Module, layout: Layout, sample: ProbeBatch | None) -> Replica | None:
    """The model's copy on a GPU, tried on a few samples; None on the CPU. Raises OptionsError."""
    batch = as_batch(sample.x, sample.y, layout.dtype) if sample else None
    return replica_of(module, device, (batch.x, batch.y) if batch else None, job.loss, job.metrics)


def build_model(job: Job) -> nn.Module:
    """The model with its initial weights, which no other rank of this process has."""
    seed_everything(derived(job.seed, Purpose.MODEL))
    module = job.builder.build_model()
    if not isinstance(module, nn.Module):
        raise OptionsError(f"build_model() must return a torch module, not {type(module).__name__}")
    if module in job.built:
        with user_code("build_model() returns the same module each time, and it cannot be copied"):
            module = copy.deepcopy(module)
    job.built.add(module)
    enter_training(module)
    return module


def make_layout(job: Job, module: nn.Module, sample: ProbeBatch | None) -> tuple[Layout, tuple[Group, ...]]:
    """The layout of the model and its parameter groups, after it was tried on a few samples."""
    layout = Layout.of(module)
    job.algorithm.wire(layout)
    check_sums(job, layout)
    if sample is not None:
        with add_data_hint(sample.schema):
            try_on(job, module, as_batch(sample.x, sample.y, layout.dtype))
    return layout, checked_groups(job, module, layout)


def check_sums(job: Job, layout: Layout) -> None:
    """Raises OptionsError if MPI would have to sum numbers of a type that it does not know."""
    among_workers = job.algorithm.pattern is Pattern.COLLECTIVE
    in_teams = job.topology.processes > 1 and job.team_backend == "mpi"
    if (among_workers or in_teams) and layout.dtype is torch.bfloat16:
        raise OptionsError("MPI cannot add up bfloat16: build the model in float32, and compute with --amp bf16")


def try_on(job: Job, module: nn.Module, batch: Batch) -> None:
    """Try the model, the loss and the metrics on a small batch. Raises OptionsError."""
    check_fit(module, batch.x, batch.y, job.loss, job.metrics)
    check_gradient(module, batch.x, batch.y, job.loss)
    if job.amp is not None:
        check_amp(GradientStep(module, job.loss, amp=job.amp), batch.x, batch.y)


def try_validation(job: Job, module: nn.Module, layout: Layout, sample: ProbeBatch, trained: ProbeBatch | None) -> None:
    """Try the model on validation samples that are not of the same types as those it is trained on."""
    if trained is None or sample.form != trained.form:
        batch = as_batch(sample.x, sample.y, layout.dtype)
        try:
            check_fit(module, batch.x, batch.y, job.loss, job.metrics)
        except OptionsError as error:
            raise OptionsError(f"--val-data: {error}") from error


def checked_groups(job: Job, module: nn.Module, layout: Layout) -> tuple[Group, ...]:
    """The model's parameter groups. Raises OptionsError if the optimizer lacks their settings, or if there is none."""
    with user_code("param_groups()"):
        groups = groups_of(module, layout, job.builder.param_groups(module))
    if groups and job.torch_optimizer is None:
        raise OptionsError("the model has param_groups(), and this --mode has no optimizer of torch's to heed them")
    if groups and job.torch_optimizer is not None:
        job.torch_optimizer.build(torch.empty(layout.numel), groups)
    return groups


def decays(optimizer: OptimizerSpec, groups: Sequence[Group]) -> bool:
    """Whether the optimizer shrinks any weights."""
    general = optimizer.build(torch.zeros(1)).optimizer.param_groups[0].get("weight_decay", 0.0)
    return any(group.settings.get("weight_decay", general) for group in groups or [Group({}, ())])


async def exclude_unused_from_decay(
    transport: Transport,
    job: Job,
    module: nn.Module,
    layout: Layout,
    groups: tuple[Group, ...],
    sample: ProbeBatch | None,
) -> tuple[Group, ...]:
    """The groups without weight decay for parameters that get no gradient, as torch's optimizers leave those alone."""

    def unused() -> list[str] | None:
        batch = as_batch(sample.x, sample.y, layout.dtype) if sample else None
        return unused_parameters(module, batch.x, batch.y, job.loss) if batch else None

    told = await all_gather_object(transport, await run_on_all(transport, unused))
    found = [set(names) for names in told if names is not None]
    names = set.intersection(*found) if found else set[str]()
    if not names:
        return groups
    if transport.rank == 0:
        LOG.info("no gradient, and so no weight decay, for %s", ", ".join(sorted(names)))
    return without_decay(groups, layout, names)


async def same_model(transport: Transport, layout: Layout) -> None:
    """Raises OptionsError on every rank if two of them have built different models."""
    digests = await all_gather_object(transport, layout.digest)
    odd = [peer for peer, other in zip(transport.peers, digests, strict=True) if other != digests[0]]
    fault = f"rank {odd[0]} built another model than rank 0: build_model() must do the same everywhere" if odd else ""
    await raise_on_all(transport, OptionsError(fault) if fault else None)
