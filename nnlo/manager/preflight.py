"""Prepares all ranks for training, in three steps: they probe the model, agree, and build what their roles need.

`prepare_rank` is the set-up of `fit`, and reads from top to bottom. It derives the `ExchangePlan` from the algorithm,
plans the batches, moves the model to its device, and adapts the job to it. The three steps follow. An error on any rank
is raised on all.

- Probe (`manager/setup/probe.py`): workers try the training step on a few samples, and rank 0 the validation step. The
  `ModelFacts` say what the step returns and changes, and whether its output is logits (`model/scores/threshold.py`).
- Agree (`manager/setup/agree.py`): the ranks combine their facts, and compare their models. The `Agreement` holds the
  job, the plan and the layout.
- Build: each rank tries the optimizer, is seeded, and connects to the others. The result is its `RankContext`.

A custom loop has nothing to probe. `LoopRoles.prepare_rank` in `loop/roles/setup.py` takes the other steps for it.
"""

from __future__ import annotations

import socket
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager, ExitStack, suppress
from dataclasses import replace
from functools import partial
from typing import NamedTuple

import torch
from torch import nn

from nnlo.adapter import WrappedOptimizer, adapter_of
from nnlo.algos import Pattern
from nnlo.combinations import GPU, GROUPS, SHARED_MEMORY, TORCH_OPTIMIZER
from nnlo.comm.agreement import all_gather_object, run_on_all
from nnlo.comm.base import CollectiveTransport, Transport
from nnlo.comm.unasked_group import TEAMS_ADVICE
from nnlo.comm.virtual.local import LocalTransport
from nnlo.data.arrays.names import check_names
from nnlo.data.plan import ProbeBatch, TrainingDataPlan, ValidationDataPlan
from nnlo.data.sources import find_names
from nnlo.errors import OptionsError
from nnlo.logs import LOG, announce_if_slow
from nnlo.manager.data_probe import read_first_batch
from nnlo.manager.data_setup import plan_training_data, unsharded_copy
from nnlo.manager.facts import check_facts, warn_of_unread_options
from nnlo.manager.order.columns import find_earlier_order, with_column_order
from nnlo.manager.order.shard_check import check_shards
from nnlo.manager.provenance import note_training
from nnlo.manager.resume.take_over import take_over_constants
from nnlo.manager.schedule_check import count_epoch_steps
from nnlo.manager.setup.agree import Agreement, agree
from nnlo.manager.setup.collation import plan_training_collation, plan_validation_collation
from nnlo.manager.setup.division.replay import Recording, WholeGroup
from nnlo.manager.setup.generator_setup import collate_stream_whole
from nnlo.manager.setup.lightning import attach_stand_ins, count_optimizer_steps, list_stand_ins, warn_of_hooks
from nnlo.manager.setup.loss_rule import choose_loss_rule, count_global_batch, plan_gathers, with_one_batch
from nnlo.manager.setup.norms import plan_norms
from nnlo.manager.setup.obstacles import show_obstacles
from nnlo.manager.setup.own_model import borrow_model, forbid_original, list_models, shape_and_place
from nnlo.manager.setup.probe import (
    NO_FACTS,
    ModelFacts,
    StepFacts,
    probe_training,
    probe_validation,
    refuse_unused_methods,
    repeat_samples,
)
from nnlo.manager.setup.scale import fit_scale, warn_of_few_batches
from nnlo.manager.setup.schedulers import adopt_schedulers, settle_intervals
from nnlo.manager.setup.step_kinds import plan_shared_weights, plan_steps
from nnlo.manager.setup.whole import apply_whole, follow_data, watch_batch_axis
from nnlo.manager.validation_data import plan_validation_data
from nnlo.manager.weighting import resolve_weights
from nnlo.model import user_code
from nnlo.model.checks import ModelError
from nnlo.model.inspect.old_views import OLD_VIEW_WARNING, OldViews
from nnlo.model.inspect.state import SavedState
from nnlo.model.labels import warn_of_labels_first
from nnlo.model.local_state import LocalState
from nnlo.model.manual.trial import TrialStep
from nnlo.model.replica import place_objective
from nnlo.model.sync_norm import SyncNorms, list_norms
from nnlo.observer import Observer
from nnlo.optim import OptimizerSpec, groups_of
from nnlo.optim.groups import OptimizedModel
from nnlo.optim.module_optimizer import ModuleOptimizer, NeedsClosure
from nnlo.optim.shared_state import can_share_state, state_bytes
from nnlo.roles.common_weights import CommonStepper, CommonWeights
from nnlo.roles.context import RankContext
from nnlo.roles.plan import Backend, ExchangePlan
from nnlo.roles.server.early_parts import segment_exchanges
from nnlo.roles.server.wire import WireFormat
from nnlo.roles.shards.partition import plan_slices, without_model
from nnlo.roles.shared_store import DeviceStoreMemory, SharedStoreMemory, StepBarrier
from nnlo.roles.team import form_exchange_group, form_team
from nnlo.runtime.memory import release_freed_memory
from nnlo.runtime.rng import RngState
from nnlo.storage.checkpoint.serialize import SerializedTree
from nnlo.tensors.flat import Arena, align_up
from nnlo.tensors.ownership import ModelTurn
from nnlo.tensors.placement import HOST, device_of
from nnlo.topology import Role
from nnlo.training.config.devices import CPU
from nnlo.training.job import Job
from nnlo.training.seeds import SeedPurpose, derive_seed

#: What a rank says that it is doing, if that takes long.
BUILDING = "building the model, and moving it to its device"
PROBING = "trying the model on a few samples"
COMPARING = "comparing the models of the ranks"
CONNECTING = "trying the optimizer, and connecting the ranks"


class WorkerPlaces(NamedTuple):
    """The host of each worker by its rank, and whether any worker computes on an accelerator."""

    hosts: dict[int, str]
    use_devices: bool


async def prepare_rank(transport: Transport, job: Job, device: str, loan: ExitStack) -> tuple[Job, RankContext]:
    """Set up this rank for `fit`; returns the job with its adapted step, and the rank's context.

    Args:
        transport: All ranks of the job.
        job: The job, with its files.
        device: What this rank computes on.
        loan: To be closed when the run ends or fails, which gives the model back to its owner.

    Raises:
        NnloError: The same on every rank, if one cannot start.
    """
    place = torch.device(device)
    plan, workers = await plan_exchange(transport, job, device)
    validates = job.validate_every != 0
    given_job = job
    job, train_data, val_data = await inspect_data(transport, job, plan_training_data)
    with report_if_slow(transport, job, BUILDING):
        module = await borrow_model(transport, job, loan)
        old_views = OldViews(list_models(job, transport.rank, module))
        if earlier := await find_earlier_order(transport, job, module, find_names(job.data, train_data.sample)):
            job = with_column_order(given_job, earlier)
            job, train_data, val_data = await inspect_data(transport, job, plan_training_data)
        note_training(module, job, find_names(job.data, train_data.sample), warns=transport.rank == 0)
        await run_on_all(transport, partial(refuse_unused_methods, job, module))
        attach_stand_ins(module, transport.rank, workers.hosts, loan)
        if transport.rank == 0:
            warn_of_hooks(job, module)
            warn_of_labels_first(job.given_loss.name, job.given_loss.function)
        await shape_and_place(transport, job, module, train_data.sample, place)
        job = await take_over_constants(transport, job, module)
    job = await adapt_to_model(transport, job, module, train_data, place)
    with SavedState(module) as state:
        with report_if_slow(transport, job, PROBING), watch_batch_axis(job, module, train_data) as findings:
            facts = await _probe(transport, job, state, train_data, val_data, old_views)
        job = await follow_data(transport, job, train_data, findings)
        with report_if_slow(transport, job, COMPARING):
            agreement = await agree(transport, job, plan, module, facts)
            job = await choose_loss_rule(transport, agreement, state, train_data, facts.training)
            if job.needs_all_samples:
                job = with_one_batch(job, max(train_data.samples, (val_data and val_data.samples) or 0))
            collates_anew = job.config.ranks.collate_whole and not agreement.job.config.ranks.collate_whole
            if collates_anew and job.data.makes_batches:
                train_data = collate_stream_whole(job, train_data, warns=transport.rank == 0)
            elif collates_anew or job.needs_all_samples:
                train_data = await plan_training_data(transport, job)
                val_data = await _plan_validation(transport, job, train_data) if validates else None
            train_data = plan_training_collation(job, replace(train_data, first_batch=None, first_samples=()))
            val_data = val_data and plan_validation_collation(job, val_data).without_sample_rows()
    if Observer.current:
        Observer.current.see_functions(job.loss.step.training, job.loss.function)
    with report_if_slow(transport, job, CONNECTING):
        agreement = replace(agreement, job=job)
        job, context = await build_rank(transport, agreement, module, train_data, val_data, place, loan)
    job = await settle_intervals(transport, job, context)
    for trainer in list_stand_ins(module):
        trainer.count_steps = partial(count_optimizer_steps, job, train_data.locator)
        trainer.step = job.loss.step
    if transport.rank == 0:
        check_shards(job, context.plan, train_data)
    if plan.pattern is Pattern.COLLECTIVE:
        context = replace(context, common_stepper=await transport.create_in_process(CommonStepper))
    # In one process, the end of `CommonWeights.hold` would not wake the worker.
    if plan.pattern is Pattern.COLLECTIVE and not (workers.use_devices or transport.is_one_process):
        common = await transport.create_in_process(partial(CommonWeights, transport, context.layout))
        return job, replace(context, common_weights=common)
    return job, await place_centre(transport, job, context, workers, loan)


def report_if_slow(transport: Transport, job: Job, activity: str) -> AbstractContextManager[None]:
    return announce_if_slow(activity, rank=transport.rank, verbose=job.config.verbose)


async def plan_exchange(transport: Transport, job: Job, device: str) -> tuple[ExchangePlan, WorkerPlaces]:
    """Find out where the workers compute, check that the algorithm can run there, and return its plan."""
    places = await all_gather_object(transport, [device, socket.gethostname()])
    of_workers = {node.rank: places[node.rank] for node in job.topology.nodes if node.worker}
    on_cpu = {device == CPU for device, _ in of_workers.values()}
    workers = WorkerPlaces({rank: host for rank, (_, host) in of_workers.items()}, use_devices=False in on_cpu)
    plan = await run_on_all(transport, partial(_check_algorithm, job, workers.use_devices))
    if len(on_cpu) > 1:
        await run_on_all(transport, partial(_check_mixed_devices, job))
    return plan, workers


async def inspect_data(
    transport: Transport, job: Job, plan_training: Callable[[Transport, Job], Awaitable[TrainingDataPlan]]
) -> tuple[Job, TrainingDataPlan, ValidationDataPlan | None]:
    """Plan the batches of training and validation. A `validate_every` of 0 becomes None, with no validation data."""
    with report_if_slow(transport, job, "inspecting the data"):
        validates = job.validate_every != 0
        job = job if validates else replace(job, validate_every=None)
        train_data = await plan_training(transport, job)
        val_data = await _plan_validation(transport, job, train_data) if validates else None
        if val_data and transport.rank == 0:
            names = find_names(job.data, train_data.sample)
            check_names([("val_data", find_names(job.val_data, val_data.sample))], names, "the training data")
    return job, train_data, val_data


async def _plan_validation(transport: Transport, job: Job, train: TrainingDataPlan) -> ValidationDataPlan | None:
    return await plan_validation_data(transport, job, train.held_out, train.sample, train.samples)


async def adapt_to_model(
    transport: Transport, job: Job, module: nn.Module, train_data: TrainingDataPlan, place: torch.device
) -> Job:
    """Fit the job's schedulers, scale, loss and metrics to the model, which is on the device `place`."""
    job = await run_on_all(transport, partial(adopt_schedulers, job, module))
    job = await run_on_all(transport, partial(fit_scale, job, train_data, module))
    if job.config.warmup_steps is not None:
        job = replace(job, epoch_steps=count_epoch_steps(job, train_data))
    with report_if_slow(transport, job, "counting the labels"):
        job = await resolve_weights(transport, job, module, is_replicated=train_data.is_replicated)
    if adapter_of(module).is_keras:
        job = await run_on_all(transport, partial(_adapt_to_keras, job, module, train_data.sample, transport.rank == 0))
    loss, metrics = place_objective(job.loss, job.metrics, place, module)
    return replace(job, loss=loss, metrics=metrics)


def _adapt_to_keras(job: Job, module: nn.Module, sample: ProbeBatch | None, warns: bool) -> Job:
    """Adapt the job to a Keras model. That needs a batch on every rank, so those that have none read one."""
    sample = sample or read_first_batch(unsharded_copy(job))
    assert sample is not None
    return adapter_of(module).adapt_job(job, sample, warns)


async def _probe(
    transport: Transport,
    job: Job,
    state: SavedState,
    train: TrainingDataPlan,
    val: ValidationDataPlan | None,
    old_views: OldViews,
) -> ModelFacts:
    """Try the model: the training step on workers, and the validation step on rank 0."""
    is_worker = job.topology.nodes[transport.rank].worker > 0

    def try_training() -> ModelFacts:
        if not is_worker or train.sample is None:
            return NO_FACTS
        with forbid_original(job, transport.rank), old_views.watch():
            return _probe_part_or_batch(job, state, train)

    def try_validation(label_name: str | None) -> StepFacts | None:
        if val is None and not job.config.training.model_accuracy:
            return None
        sample = (val and val.sample) or train.sample
        stands_in = is_worker and val is not None and val.sample is None  # rank 0 has not run a generator
        if sample is None or not (transport.rank == 0 or stands_in):
            return None
        try:
            with SavedState(state.module) as validated, old_views.watch():
                return probe_validation(job, validated, sample, label_name)
        except ModelError as error:
            raise OptionsError(f"in validation, with eval mode, {error}") from error
        except OptionsError as error:
            raise OptionsError(f"--val-data: {error}") from error

    facts = await run_on_all(transport, try_training)
    found = await all_gather_object(transport, [facts.training and facts.training.label_name, old_views.is_any_used])
    label_name = next((name for name, _ in found if name is not None), None)
    validation = await run_on_all(transport, partial(try_validation, label_name))
    if transport.rank == 0 and (old_views.is_any_used or any(uses_view for _, uses_view in found)):
        LOG.warning(OLD_VIEW_WARNING)
    return replace(facts, validation=validation)


def _probe_part_or_batch(job: Job, state: SavedState, train: TrainingDataPlan) -> ModelFacts:
    """Try the training step on a worker's part. A loss that will get the global batch may need that many samples."""
    assert train.sample is not None
    finds_unused = _needs_unused_parameters(job)
    try:
        return probe_training(job, state, train.sample, finds_unused)
    except OptionsError as error:
        samples = count_global_batch(job, train)
        if job.divides_batches and job.syncs_plain_norms and list_norms(state.module, includes_plain=True):
            # Unlike torch's layer, a synchronised one takes a single row, such as the only flagged row of a part.
            with suppress(OptionsError), SyncNorms(state.module, WholeGroup(Recording(), samples), True).synchronize():
                return probe_training(job, state, train.sample, finds_unused)
        whole = repeat_samples(train.sample, state.module, samples) if job.divides_batches else None
        if whole is None:
            raise
        try:
            facts = probe_training(job, state, whole, finds_unused)
        except OptionsError:
            raise error from None
        assert facts.training is not None
        return replace(facts, training=replace(facts.training, failure_on_part=str(error)))


async def build_rank(
    transport: Transport,
    agreement: Agreement,
    module: nn.Module,
    train_data: TrainingDataPlan,
    val_data: ValidationDataPlan | None,
    device: torch.device,
    loan: ExitStack,
) -> tuple[Job, RankContext]:
    """Try the optimizer, seed this rank and connect it to the others; `module` is on `device`, and is not run.

    Raises:
        OptionsError: On every rank, if the optimizer or the mode does not fit the model.
    """
    job = agreement.job
    layout = agreement.layout
    node = job.topology.nodes[transport.rank]
    model = await run_on_all(transport, partial(_describe_for_optimizer, agreement, module))
    release_freed_memory(layout.numel * layout.dtype.itemsize)  # that of the trials
    job, plan = await run_on_all(transport, partial(plan_steps, job, agreement.plan, model, module, train_data, node))
    if Observer.current:
        show_obstacles(Observer.current, job, plan)
    job, plan = await run_on_all(
        transport, partial(plan_norms, job, plan, module, train_data, warns=transport.rank == 0)
    )
    job = apply_whole(job, train_data, warns=transport.rank == 0)
    plan = await run_on_all(transport, partial(plan_gathers, job, plan))
    plan = await run_on_all(transport, partial(plan_shared_weights, job, plan))
    leader = transport.peers[node.team[0]] if node.team else transport.id
    numbers = map(job.topology.rank_with_one_server, (transport.id, leader))
    own_seed, team_seed = (derive_seed(job.seed, SeedPurpose.RANK, number) for number in numbers)
    RngState.seed(team_seed)  # the ranks of a team draw the same batches with NumPy or Python
    RngState.seed_torch(own_seed, later_devices=True)  # but each its own dropout masks
    group = await form_exchange_group(transport, job, node)
    team = await form_team(transport, job, node, device)
    if team:
        loan.callback(team.close)  # also if the job is refused before the team has begun
    if plan.is_in_place:
        await run_on_all(transport, partial(check_facts, job, {SHARED_MEMORY: not group or group.has_shared_memory}))
    local_state = LocalState(module, layout, warns=transport.rank == job.topology.leads[0], watches=node.worker > 0)
    local_state.warns_of_resized = job.topology.workers > 1 or not transport.shares_process
    context = RankContext(plan, module, layout, model, train_data, val_data, group, team, local_state, device=device)
    if job.config.ranks.team_backend != "mpi":
        context = replace(context, group_advice=TEAMS_ADVICE)
    if transport.shares_process and transport.rank == 0:
        context = replace(context, turn=ModelTurn(module, layout))
    if job.topology.servers > 1:
        context = replace(context, slices=await run_on_all(transport, partial(plan_slices, job, context)))
    await segment_exchanges(job, context)
    if transport.rank == 0:
        warn_of_unread_options(job, validates=val_data is not None)
        warn_of_few_batches(job, train_data.batches)
    return job, context


async def place_centre(
    transport: Transport, job: Job, context: RankContext, workers: WorkerPlaces, loan: ExitStack
) -> RankContext:
    """Decide where a parameter server keeps its weights: in slices, on the device, in shared memory, or in rank 0."""
    if job.topology.nodes[transport.rank].role is Role.SERVER:
        loan.close()
        return without_model(job, context)
    if job.topology.servers > 1:
        return context
    if workers.use_devices:
        return await _with_device_store(context, job)
    return await _with_shared_store(context, job)


def _check_algorithm(job: Job, uses_devices: bool) -> ExchangePlan:
    job.algorithm.check(job.topology.workers, job.epochs)
    check_facts(job, {GPU: uses_devices})
    return ExchangePlan.of(job.algorithm, job.topology.workers)


def _check_mixed_devices(job: Job) -> None:
    if job.algorithm.pattern is Pattern.COLLECTIVE and job.collective.draws_in_merge:
        raise OptionsError("CPUs and GPUs would decide tied votes differently: give all workers the same --device")


def _can_use_shared_store(group: Transport, job: Job, plan: ExchangePlan) -> bool:
    """Whether workers may apply their updates themselves; aggregators, records and replays need messages."""
    is_ordered = job.config.replay.record is not None or job.config.replay.replay is not None
    return (
        plan.allows_shared_store
        and group.prefers_shared_store
        and group.has_shared_memory
        and job.topology.masters == 1
        and not is_ordered
    )


async def _with_device_store(context: RankContext, job: Job) -> RankContext:
    """The context with the centre weights on the device, if one process has that to itself; else as it is."""
    group = context.exchange_group
    plan = context.plan
    if not isinstance(group, LocalTransport) or group.size > 2 or plan.is_synchronous:
        return context
    if not _can_use_shared_store(group, job, plan):
        return context
    sums = len(job.sum_names)
    nbytes = Arena.nbytes(context.layout, sums) if group.rank == 0 else 0
    weights = torch.zeros(nbytes, dtype=torch.uint8, device=context.device)
    shared = await group.share(DeviceStoreMemory(weights, sums, group.peers[1]))
    context.optimized.missing = await group.share(context.optimized.missing)
    return replace(context, plan=replace(plan, backend=Backend.SHARED_MEMORY), shared=shared)


async def _with_shared_store(context: RankContext, job: Job) -> RankContext:
    """The context with the centre weights in shared memory, if the job needs that or gains by it."""
    group = context.exchange_group
    plan = context.plan
    layout = context.layout
    gains = job.config.scheduler_interval != "step"  # else the master has to see every step anyway
    if group is None or not (plan.is_in_place or (gains and _can_use_shared_store(group, job, plan))):
        return context
    optimizer_bytes = 0
    if not plan.is_in_place:
        plan = replace(plan, backend=Backend.SHARED_MEMORY)
        if job.optimizer is not None:
            vector = torch.empty(layout.numel, dtype=layout.dtype, device="cpu")
            optimizer = job.optimizer.build(vector, context.optimized)
            may_gain_momentum = job.scheduler is not None and optimizer.optimizer.param_groups[0].get("momentum") == 0
            if may_gain_momentum or not can_share_state(optimizer):
                return context
            optimizer.outline_state()
            optimizer_bytes = state_bytes(optimizer)
        accumulators = job.server.accumulators(torch.empty(layout.numel, dtype=layout.dtype, device="meta"))
        optimizer_bytes += sum(align_up(value.nbytes) for value in accumulators.values())
    sums = len(job.sum_names)
    workers = group.peers[1:]
    store_bytes = SharedStoreMemory.header_bytes(sums) + optimizer_bytes + Arena.nbytes(layout, sums)
    slot_bytes = barrier_bytes = 0
    if plan.is_synchronous:
        slot_bytes = WireFormat.for_worker(job, plan, layout).update_bytes
        barrier_bytes = StepBarrier.nbytes(len(workers), slot_bytes)
    assert isinstance(group, CollectiveTransport)
    memory = await group.alloc_shared(store_bytes + barrier_bytes)
    shared = SharedStoreMemory(memory[:store_bytes], sums, optimizer_bytes, group.mutex(memory), group.id)
    barrier = None
    if plan.is_synchronous:
        barrier = StepBarrier(shared, memory[store_bytes:], workers, slot_bytes)
    return replace(context, plan=plan, shared=shared, barrier=barrier)


def _describe_for_optimizer(agreement: Agreement, module: nn.Module) -> OptimizedModel:
    """The model as optimizers see it. Raises OptionsError if the optimizer fails, or param_groups() has none."""
    job = agreement.job
    layout = agreement.layout
    job.algorithm.wire(layout)
    with user_code("param_groups()"):
        wanted = groups_of(module, layout, job.builder.param_groups(module))
    model = OptimizedModel(wanted, module, layout, job.algorithm.keeps_missing, job.builder.get_optimizer)
    if job.kind.optimizer:
        model.optimizers = job.kind.optimizer
    spec = job.torch_optimizer
    is_function = spec is not None and spec.kind is None
    may_give_module = not job.kind.is_loop and not adapter_of(module).is_keras
    model.gives_module = is_function and may_give_module
    check_facts(job, {GROUPS: bool(model.groups), TORCH_OPTIMIZER: spec is not None})
    if spec is not None and (model.groups or not spec.is_flat) and not isinstance(job.loss.step.training, TrialStep):
        try:
            _try_optimizer(job, spec, model)
        except OptionsError:
            if model.gives_module or not may_give_module or device_of(module) == HOST:
                raise
            # The class has got copies on the host. If it needs a GPU, it steps the model itself, as its object would.
            model = replace(model, gives_module=True, needs_closure=False)
            _try_optimizer(job, spec, model)
    if spec is not None and spec.may_decay(model.groups):
        model.unused = agreement.unused
    return model


def _name_class(function: object, returned: object) -> str:
    """The class of the optimizer that a function has returned or, for one of Keras, stands for; in lower case."""
    return type(function.optimizer if isinstance(function, WrappedOptimizer) else returned).__name__.lower()


def _try_optimizer(job: Job, spec: OptimizerSpec, model: OptimizedModel) -> None:
    """Build the job's optimizer and try its step; notes in `model` if that needs a closure. Raises OptionsError."""
    optimizer = spec.build(torch.empty(model.layout.numel, dtype=model.layout.dtype, device="cpu"), model)
    model.optimizer_name = (
        spec.name if spec.kind else _name_class(spec.source or model.get_optimizer, optimizer.optimizer)
    )
    model.optimizer_rate = optimizer.lr
    if not isinstance(optimizer, ModuleOptimizer):
        return
    model.steps_module = optimizer.borrows_parameters
    if job.algorithm.worker_optimizer is not None:
        job.algorithm.rate = optimizer.lr
    if optimizer.has_known_state:
        return
    try:
        optimizer.check_step()
    except NeedsClosure:
        if job.kind.is_loop:
            raise
        model.needs_closure = True
        _try_optimizer(job, spec, model)
        return
    if job.config.checkpoints.checkpoint is not None:
        with user_code(f"--checkpoint: the state of optimizer '{spec.name}'"):
            SerializedTree(optimizer.state_dict())


def _needs_unused_parameters(job: Job) -> bool:
    """Whether the probe has to tell which parameters get no gradient.

    They are exempt from weight decay where the marks of missing gradients do not reach the optimizer. In a checkpoint
    of format 1, they have groups of their own in any mode.
    """
    spec = job.torch_optimizer
    if spec is None:
        return False
    return not job.algorithm.keeps_missing or (spec.is_flat and job.config.checkpoints.source is not None)
