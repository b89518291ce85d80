"""Steps of the set-up that prepare one rank: its data, its trial of the model, its optimizer and the centre weights.

`set_up` in `manager/setup/steps.py` calls them in their order.
"""

from __future__ import annotations

import socket
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import NamedTuple

import torch
from torch import nn

from nnlo.adapter import WrappedOptimizer, adapter_of
from nnlo.algos import Pattern
from nnlo.checkpoint.take_over import earlier_fingerprint
from nnlo.combinations import GPU, GROUPS, TORCH_OPTIMIZER
from nnlo.comm.agreement import all_gather_object, raise_on_all, run_and_broadcast, run_on_all
from nnlo.comm.base import CollectiveTransport, Transport
from nnlo.comm.virtual.local import LocalTransport
from nnlo.data.arrays.names import DataNames, has_other_order
from nnlo.data.plan import ProbeBatch, TrainingDataPlan, ValidationDataPlan
from nnlo.errors import OptionsError
from nnlo.manager.data_probe import read_first_batch
from nnlo.manager.data_setup import plan_training_data, unsharded_copy
from nnlo.manager.facts import check_facts
from nnlo.manager.setup.agree import Agreement
from nnlo.manager.setup.collation import plan_training_collation, plan_validation_collation
from nnlo.manager.setup.division.replay import Recording, WholeGroup
from nnlo.manager.setup.division.samples import count_global_batch
from nnlo.manager.setup.generator_setup import collate_stream_whole
from nnlo.manager.setup.loss_rule import pauses_for_gathers
from nnlo.manager.setup.own_model import forbid_original
from nnlo.manager.setup.probe import NO_FACTS, ModelFacts, StepFacts, probe_training, probe_validation, repeat_samples
from nnlo.manager.setup.step_kinds import list_fixes_for_pausing, shares_weights
from nnlo.model import user_code
from nnlo.model.checks import ModelError
from nnlo.model.inspect.old_views import OLD_VIEW_FAULT, OldViews
from nnlo.model.inspect.state import SavedState, list_declared
from nnlo.model.local_state import LocalState
from nnlo.model.manual.trial import TrialStep
from nnlo.model.sync_norm.layers import SyncNorms, list_norms
from nnlo.model.weight_files import get_trained_names
from nnlo.observer import Feature, Observer
from nnlo.optim import OptimizerSpec, groups_of
from nnlo.optim.flat_optimizer import can_share_state, state_bytes
from nnlo.optim.groups import OptimizedModel
from nnlo.optim.module_optimizer import ModuleOptimizer, NeedsClosure
from nnlo.roles.common_weights import CommonStepper, CommonWeights
from nnlo.roles.context import RankContext
from nnlo.roles.plan import Backend, ExchangePlan, StepKind
from nnlo.roles.server.wire import WireFormat
from nnlo.roles.shared_store import DeviceStoreMemory, SharedStoreMemory, StepBarrier
from nnlo.runtime.memory import release_freed_memory
from nnlo.runtime.rng import RngState
from nnlo.storage.serialize import SerializedTree
from nnlo.tensors.flat import Arena, StateChanges, align_up, is_all_finite
from nnlo.tensors.named import is_persistent
from nnlo.tensors.ownership import ModelTurn
from nnlo.tensors.placement import HOST, device_of
from nnlo.training.config.devices import CPU
from nnlo.training.plan.job_plan import JobPlan
from nnlo.training.seeds import SeedPurpose, derive_seed
from nnlo.validation.data import plan_validation_data
from nnlo.validation.sums import find_summed_scores


class WorkerPlaces(NamedTuple):
    """The host of each worker by its rank, and whether any worker computes on an accelerator."""

    hosts: dict[int, str]
    use_devices: bool


async def plan_exchange(transport: Transport, job: JobPlan, device: str) -> tuple[ExchangePlan, WorkerPlaces]:
    """Find out where the workers compute, check that the algorithm can run there, and return its plan."""
    places = await all_gather_object(transport, [device, socket.gethostname()])
    of_workers = {node.rank: places[node.rank] for node in job.topology.nodes if node.worker}
    on_cpu = {device == CPU for device, _ in of_workers.values()}
    workers = WorkerPlaces({rank: host for rank, (_, host) in of_workers.items()}, use_devices=False in on_cpu)

    def check_algorithm() -> ExchangePlan:
        job.algorithm.check(job.topology.workers, job.epochs)
        check_facts(job, {GPU: workers.use_devices})
        return ExchangePlan.of(job.algorithm, job.topology.workers)

    plan = await run_on_all(transport, check_algorithm)
    if len(on_cpu) > 1:
        has_votes = job.algorithm.pattern is Pattern.COLLECTIVE and job.collective.draws_in_merge
        fault = "CPUs and GPUs would decide tied votes differently: give all workers the same --device"
        await raise_on_all(transport, OptionsError(fault) if has_votes else None)
    return plan, workers


async def plan_data(transport: Transport, job: JobPlan) -> tuple[TrainingDataPlan, ValidationDataPlan | None]:
    """Plan the batches of training and of validation."""
    train = await (job.kind.plan_data or plan_training_data)(transport, job)
    if job.request.validate_every == 0:  # which turns validation off
        return train, None
    return train, await plan_validation_data(transport, job, train.held_out, train.sample, train.samples)


async def find_earlier_order(transport: Transport, job: JobPlan, module: nn.Module, names: DataNames) -> DataNames:
    """Return the names of an earlier training whose columns were in another order than in `names`; else nothing.

    The earlier training is the run that the job resumes, or else the one that the weights of `module` are from.
    Every rank must call this.
    """

    def find() -> DataNames:
        if not names:
            return {}
        resumed = earlier_fingerprint(job.config.checkpoints.source, job.config.replay.replay) or {}
        known: DataNames = resumed.get("provenance", {}).get("names") or get_trained_names(module)
        return known if has_other_order(names, known) else {}

    earlier: DataNames = await run_and_broadcast(transport, find)
    return earlier


async def plan_collation(
    transport: Transport, job: JobPlan, train_data: TrainingDataPlan, val_data: ValidationDataPlan | None
) -> tuple[TrainingDataPlan, ValidationDataPlan | None]:
    """Return the plans of the data for the division that the trials have chosen, and without the trials' samples."""
    collates_anew = job.collates_whole and not job.request.config.ranks.collate_whole
    if collates_anew and job.data.makes_batches:
        train_data = collate_stream_whole(job, train_data, warns=transport.rank == 0)
    elif collates_anew or job.needs_all_samples:
        train_data, val_data = await plan_data(transport, job)
    train_data = plan_training_collation(job, replace(train_data, first_batch=None, first_samples=()))
    return train_data, val_data and plan_validation_collation(job, val_data).without_sample_rows()


def follow_keras(job: JobPlan, module: nn.Module, sample: ProbeBatch | None, warns: bool) -> JobPlan:
    """Return the job with the loss, the metrics and the optimizer that follow from a Keras model's `compile()`."""
    sample = sample or read_first_batch(unsharded_copy(job))  # every rank needs a batch
    assert sample is not None
    return adapter_of(module).adapt_job(job, sample, warns)


async def probe(
    transport: Transport,
    job: JobPlan,
    state: SavedState,
    train: TrainingDataPlan,
    val: ValidationDataPlan | None,
    old_views: OldViews,
) -> ModelFacts:
    """Try the training step on workers, and the validation step on rank 0. Raises OptionsError on every rank."""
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
                found = probe_validation(job, validated, sample, label_name)
                summed = find_summed_scores(job, state.module, found, val, sample) if val else []
                return replace(found, summed_scores=summed)
        except ModelError as error:
            raise OptionsError(f"in validation, with eval mode, {error}") from error
        except OptionsError as error:
            raise OptionsError(f"--val-data: {error}") from error

    facts = await run_on_all(transport, try_training)
    names = await all_gather_object(transport, facts.training and facts.training.label_name)
    label_name = next((name for name in names if name is not None), None)
    validation = await run_on_all(transport, partial(try_validation, label_name))
    await raise_on_all(transport, OptionsError(OLD_VIEW_FAULT) if old_views.is_any_used else None)
    return replace(facts, validation=validation)


def _probe_part_or_batch(job: JobPlan, state: SavedState, train: TrainingDataPlan) -> ModelFacts:
    """Try the training step on a worker's part. A loss that will get the global batch may need that many samples."""
    assert train.sample is not None
    # Parameters without a gradient are exempt from weight decay where the marks of missing gradients do not reach the
    # optimizer. In a checkpoint of format 1, they have groups of their own in any mode.
    spec = job.torch_optimizer
    may_resume = job.config.checkpoints.source is not None
    finds_unused = spec is not None and (not job.algorithm.keeps_missing or (spec.is_flat and may_resume))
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


def assume_facts(module: nn.Module) -> ModelFacts:
    """Return the facts for a custom loop, whose step nnlo cannot try.

    Training presumably changes what the model declares, and its persistent buffers, except for buffers that look like
    masks (boolean, sparse or not finite).
    """
    changing = list_declared(module)
    for name, buffer in module.named_buffers():
        is_mask = buffer.dtype is torch.bool or buffer.is_sparse or not is_all_finite(buffer)
        if is_persistent(module, name) and not is_mask:
            changing.add(name)
    return ModelFacts(changes=StateChanges(frozenset(changing)))


async def complete_plan(
    transport: Transport, job: JobPlan, plan: ExchangePlan, weight_index: int | None, syncs_norms: bool
) -> ExchangePlan:
    """Return the algorithm's `plan` with what the ranks exchange within a step. Raises OptionsError on every rank."""
    return replace(
        plan,
        weight_index=weight_index,
        syncs_norms=syncs_norms,
        calls_gather=await run_on_all(transport, partial(pauses_for_gathers, job, plan)),
        shares_weights=await run_on_all(transport, partial(shares_weights, job, plan)),
        idles_at_sync_points=job.kind.is_loop,
    )


def seed_rank(transport: Transport, job: JobPlan) -> None:
    """Seed the global generators for this rank's training."""
    node = job.topology.nodes[transport.rank]
    leader = transport.peers[node.team[0]] if node.team else transport.id
    numbers = map(job.topology.rank_with_one_server, (transport.id, leader))
    own_seed, team_seed = (derive_seed(job.seed, SeedPurpose.RANK, number) for number in numbers)
    RngState.seed(team_seed)  # the ranks of a team draw the same batches with NumPy or Python
    RngState.seed_torch(own_seed, later_devices=True)  # but each its own dropout masks


def hold_model(transport: Transport, job: JobPlan, context: RankContext) -> RankContext:
    """Return the context with what this rank's role needs to use the model."""
    module, layout = context.module, context.layout
    node = job.topology.nodes[transport.rank]
    local_state = LocalState(module, layout, warns=transport.rank == job.topology.leads[0], watches=node.worker > 0)
    local_state.is_alone = job.topology.workers == 1 and transport.shares_process
    turn = ModelTurn(module, layout) if transport.shares_process and transport.rank == 0 else None
    return context.add(local_state=local_state, turn=turn)


async def place_centre(transport: Transport, job: JobPlan, context: RankContext, workers: WorkerPlaces) -> RankContext:
    """Decide whether roles share the centre weights: within a process, on a device, or in shared memory."""
    if context.plan.pattern is Pattern.COLLECTIVE and not job.kind.is_loop:
        stepper = await transport.create_in_process(CommonStepper)
        weights = None
        # In one process, the end of `CommonWeights.hold` would not wake the worker.
        if not (workers.use_devices or transport.is_one_process):
            weights = await transport.create_in_process(partial(CommonWeights, transport, context.layout))
        return context.add(common_weights=weights, common_stepper=stepper)
    if job.topology.servers > 1:
        return context
    return await (_share_on_device if workers.use_devices else _share_in_memory)(context, job)


def _can_use_shared_store(group: Transport, job: JobPlan, plan: ExchangePlan) -> bool:
    """Whether workers may apply their updates themselves; aggregators, records and replays need messages."""
    is_ordered = job.config.replay.record is not None or job.config.replay.replay is not None
    return (
        plan.allows_shared_store
        and group.prefers_shared_store
        and group.has_shared_memory
        and job.topology.masters == 1
        and not is_ordered
    )


async def _share_on_device(context: RankContext, job: JobPlan) -> RankContext:
    """Put the centre weights on the device, if one process has the device to itself."""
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
    return context.add(shared=shared, plan=plan if plan.is_in_place else replace(plan, backend=Backend.SHARED_MEMORY))


async def _share_in_memory(context: RankContext, job: JobPlan) -> RankContext:
    """Put the centre weights in shared memory, if the job needs that or gains by it."""
    group = context.exchange_group
    plan = context.plan
    layout = context.layout
    gains = job.scheduler_interval != "step"  # else the master has to see every step anyway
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
            if job.server.optimizes_on_master:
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
    barrier = StepBarrier(shared, memory[store_bytes:], workers, slot_bytes) if plan.is_synchronous else None
    return context.add(shared=shared, barrier=barrier, plan=plan)


def describe_for_optimizer(job: JobPlan, agreement: Agreement, module: nn.Module) -> OptimizedModel:
    """Try the optimizer; returns the model as optimizers see it. Raises OptionsError if the two do not fit."""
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
    model.may_fuse = job.fuses_own_optimizer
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
    release_freed_memory(layout.numel * layout.dtype.itemsize)  # that of the trials
    return model


def _try_optimizer(job: JobPlan, spec: OptimizerSpec, model: OptimizedModel) -> None:
    """Build the job's optimizer and try its step; notes in `model` if that needs a closure. Raises OptionsError."""
    optimizer = spec.build(torch.empty(model.layout.numel, dtype=model.layout.dtype, device="cpu"), model)
    job.algorithm.check_optimizer(optimizer.optimizer)
    function = spec.source or model.get_optimizer  # which may stand for an optimizer of Keras
    built = function.optimizer if isinstance(function, WrappedOptimizer) else optimizer.optimizer
    model.optimizer_name = spec.name if spec.kind else type(built).__name__.lower()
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


def show_obstacles(observer: Observer, job: JobPlan, plan: ExchangePlan) -> None:
    """Show the observer what the user has to change before this job can use each `Feature`."""
    observer.see_obstacles(Feature.GATHER, list_fixes_for_pausing(plan))
    if plan.step is StepKind.MANUAL:
        observer.see_obstacles(Feature.MICRO_BATCH, ["let the step return its loss instead of calling optimizers"])
    if job.config.sample_sizes is not None:
        observer.see_obstacles(Feature.COLLATE_WHOLE, ["drop sample_sizes"])
