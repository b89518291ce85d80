"""Every step between a call of `train` and the first batch, in order.

Read `set_up` from top to bottom. Its longer steps follow it, as the methods of `_SetUpSteps`, in the same order.

Every rank takes the same steps, since most steps are collectives, and an error on any rank is raised on all ranks.
A rank here is a role: if every process trains, process 0 takes the steps twice, as the coordinator and as rank 1.

Each finding is named as the attribute of `JobPlan` or `RankContext` that holds it. A step that finds one value returns
it, as in `job = job.add(scheduler=...)`. A step that finds several calls `add` itself and returns the holder, and a
comment here names them. To add a step, declare its attributes in the holder, and call its function in this file.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager, ExitStack
from functools import partial
from typing import ParamSpec, TypeVar

import torch
from torch import nn

from nnlo.adapter import adapter_of
from nnlo.checkpoint.take_over import follow_earlier_run, follow_file_order, take_over_constants
from nnlo.comm.agreement import run_on_all, run_on_rank_zero
from nnlo.comm.base import Transport
from nnlo.comm.virtual.transport import VirtualTransport
from nnlo.data.h5 import H5Data
from nnlo.data.plan import TrainingDataPlan, ValidationDataPlan
from nnlo.data.sources import find_names
from nnlo.errors import DataError, OptionsError
from nnlo.logs import announce_if_slow
from nnlo.manager.data_cache import copy_to_cache
from nnlo.manager.data_setup.readers import order_columns
from nnlo.manager.facts import warn_of_unread_options
from nnlo.manager.order.generator_state import start_generator, start_replay_check
from nnlo.manager.order.sample_order import choose_order
from nnlo.manager.outputs import prepare_exports
from nnlo.manager.preflight.centre import place_centre
from nnlo.manager.preflight.data import find_earlier_order, plan_collation, plan_data
from nnlo.manager.preflight.exchange import WorkerPlaces, complete_plan, plan_exchange, show_obstacles
from nnlo.manager.preflight.model_facts import assume_facts, follow_keras, probe_model
from nnlo.manager.preflight.optimizer import describe_for_optimizer
from nnlo.manager.preflight.rank_state import hold_model, seed_rank
from nnlo.manager.provenance import (
    describe_provenance,
    fingerprint_training_data,
    fingerprint_validation_data,
    note_training,
)
from nnlo.manager.schedule_check import check_shards, count_epoch_steps
from nnlo.manager.session import ReadyRank, Session, Start, TrainingResult, try_schedulers
from nnlo.manager.setup.agree import Agreement, agree
from nnlo.manager.setup.batch_cut import prepare_shares, prepare_sizes
from nnlo.manager.setup.division.late import plan_late_trial
from nnlo.manager.setup.generator_setup import follow_torch_group
from nnlo.manager.setup.lightning import attach_stand_ins, count_optimizer_steps, list_stand_ins, warn_of_hooks
from nnlo.manager.setup.loss_rule import choose_loss_rule, read_as_one_batch
from nnlo.manager.setup.norms import plan_norms
from nnlo.manager.setup.own_model import (
    borrow_loss_modules,
    borrow_model,
    list_models,
    place_loss_modules,
    shape_and_place,
)
from nnlo.manager.setup.probe import ModelFacts, refuse_unused_methods
from nnlo.manager.setup.reachable import list_roots
from nnlo.manager.setup.scale import fit_scale, warn_of_few_batches
from nnlo.manager.setup.schedulers import adopt_schedulers, settle_intervals
from nnlo.manager.setup.step_kinds import plan_steps
from nnlo.manager.setup.training_master import MasterCannotTrain, offer_master
from nnlo.manager.setup.variables.late import plan_late_check
from nnlo.manager.setup.variables.plan import follow_state
from nnlo.manager.setup.whole import apply_whole, follow_data, watch_batch_axis
from nnlo.manager.weighting import resolve_weights
from nnlo.model.inspect.old_views import OldViews
from nnlo.model.inspect.state import SavedState
from nnlo.model.inspect.step_state import get_step_state
from nnlo.observer import Observer
from nnlo.roles.context import RankContext
from nnlo.roles.peers.route import choose_route
from nnlo.roles.plan import ExchangePlan
from nnlo.roles.server.early_parts import segment_exchanges
from nnlo.roles.shards.partition import plan_slices, without_model
from nnlo.storage.io.weights import select_saved_tensors
from nnlo.tensors.default_device import redirect_default_device
from nnlo.tensors.loss_modules import LossTurn
from nnlo.topology import Role
from nnlo.training.callbacks import CallbackList
from nnlo.training.default_mode import NeedsDownpour
from nnlo.training.plan.job_plan import JobPlan
from nnlo.validation.data import find_training_split
from nnlo.validation.sharing import shares_by_default

P = ParamSpec("P")
T = TypeVar("T")


async def train(session: Session, transport: Transport) -> TrainingResult | None:
    """Set up this rank and train; returns the result on rank 0.

    If no mode is named and a step finds that the workers cannot share each batch, the set-up begins anew with Downpour.

    Raises:
        MasterCanTrain: On every rank, if the caller is to begin again with a master that trains.
        MasterCannotTrain: On every rank, if the caller is to begin again with a master that does not train.
    """
    start = await session.start(transport)
    try:
        await session.check_stored_mode(transport)
        start = await offer_master(session, transport, start)
        return await _set_up_and_run(session, transport, start)
    except NeedsDownpour as need:
        reason = str(need)
    session = await run_on_all(transport, partial(session.with_downpour, reason))
    return await _set_up_and_run(session, transport, start)


async def _set_up_and_run(session: Session, transport: Transport, start: Start) -> TrainingResult | None:
    if not (isinstance(transport, VirtualTransport) and transport.rank and not transport.shares_process):
        return await _run_rank(session, transport, start)
    # Virtual ranks share the modules that a step calls, so each swaps its own state in when it has its turn.
    turn = LossTurn()
    try:
        return await turn.run(_run_rank(session, transport, start, turn))
    finally:
        turn.swap()


async def _run_rank(
    session: Session, transport: Transport, start: Start, turn: LossTurn | None = None
) -> TrainingResult | None:
    with ExitStack() as copies, ExitStack() as loan, ExitStack() as connection:
        try:
            ready = await set_up(session, transport, start, copies, loan, connection, turn)
        except (OptionsError, DataError) as refusal:
            if start.tries_master and (refusal.agreed or isinstance(refusal, NeedsDownpour)):
                raise MasterCannotTrain(str(refusal)) from None
            raise
        if transport.rank == 0:
            return await session.run_rank_zero(transport, start, ready)
        await session.run_other_rank(transport, start, ready)
        return None


async def set_up(
    session: Session,
    transport: Transport,
    start: Start,
    copies: ExitStack,
    loan: ExitStack,
    connection: ExitStack,
    turn: LossTurn | None,
) -> ReadyRank:
    """Prepare this rank for `fit` or for a custom loop. Raises NnloError on every rank.

    Args:
        copies: Removes the cached copies of the data files. The caller closes all three stacks when the run ends.
        loan: Gives the model back to its owner.
        connection: Undoes the changes to torch.distributed and to the metrics.
        turn: On a virtual rank with a model of its own, the `LossTurn` within which this function runs; else None.
    """
    job = JobPlan.of(session.job)
    rank = transport.rank
    node = job.topology.nodes[rank]
    steps = _SetUpSteps(session, transport, start, job, loan)

    # 1. Find the files, and follow the run that this job resumes or replays.
    job = await steps.find_files(job, copies)

    # 2. Check that the algorithm can run on the workers' devices, and plan the batches.
    protocol, workers = await plan_exchange(transport, job, steps.device)
    with steps.announce_if_slow("inspecting the data"):
        train_data, val_data = await plan_data(transport, job)

    # 3. Build the model, and move it to its device. The data get the order of columns that the model was trained on.
    with steps.announce_if_slow("building the model, and moving it to its device"):
        module = await borrow_model(transport, job, loan)
        old_views = OldViews(list_models(job, rank, module) if steps.is_fit else [])
        names = find_names(job.data, train_data.sample)
        if steps.is_fit and (trained_names := await find_earlier_order(transport, job, module, names)):
            job = order_columns(job, trained_names)  # data, val_data
            with steps.announce_if_slow("inspecting the data"):
                train_data, val_data = await plan_data(transport, job)
        job = await steps.place_model(job, module, train_data, workers, turn)

    # 4. Fit the schedulers, the learning rate, the loss and the metrics to the model.
    job = await steps.fit_to_model(job, module, train_data)

    # 5. Try the step on a few samples, agree on what it changes, and decide how the workers divide a batch.
    if steps.is_fit:
        get_step_state(module).roots = list_roots(job.loss, module)  # the loss may be a copy by now
        with SavedState(module) as state:
            job, facts = await steps.probe_step(job, state, train_data, val_data, old_views)
            with steps.announce_if_slow("comparing the models of the ranks"):
                job, agreement = await steps.agree_on_division(job, protocol, state, facts, train_data, val_data)
                train_data, val_data = await plan_collation(transport, job, train_data, val_data)
        job = job.add(shares_by_default=await shares_by_default(transport, job, module, start.assignment.devices))
        if Observer.current:
            Observer.current.see_functions(job.loss.step.training, job.loss.function)
    else:
        job, agreement = await steps.agree_without_probe(job, protocol, module)

    # 6. Try the optimizer, settle what a step exchanges, and connect the ranks.
    with steps.announce_if_slow("trying the optimizer, and connecting the ranks"):
        job, context = await steps.connect_ranks(job, protocol, module, agreement, train_data, val_data)
    if steps.is_fit:
        job = await steps.settle_schedule(job, context, module, train_data)

    # 7. Decide where the centre weights lie. A server other than rank 0 gives its model up.
    context = await place_centre(transport, job, context, workers)  # shared, barrier, common_weights, ...
    if node.role is Role.SERVER:
        loan.close()
        context = without_model(job, context)  # module, local_state
    del module, old_views  # so that such a server frees its model now
    steps.keep_model_for_test(context)

    # 8. Describe the run for its files, fix its length, and check the callbacks and the schedulers.
    context = await steps.describe_run(job, context, train_data)
    job = await steps.on_all(job.with_length, train_data.samples)  # epochs, rounds_in_epochs, scale
    await steps.on_rank_zero(session.check_callbacks, job, context)
    scheduler_length = await steps.on_rank_zero(try_schedulers, job, context)

    # 9. Read the checkpoint to resume from; see `nnlo.checkpoint`.
    with steps.announce_if_slow("reading the checkpoint"):
        context = await session.read_checkpoint(transport, job, context, start.overwrite)  # resuming, restored
    context = context.add(checkpointing=context.resuming or job.config.checkpoints.checkpoint is not None)

    # 10. Choose the order of the samples, and each worker's part of a batch. A resumed run keeps its order.
    context = await steps.order_samples(job, context)

    # 11. Try each format of --export, so that no format fails after the training.
    with steps.announce_if_slow("trying the formats of --export"):
        exports = await steps.on_rank_zero(prepare_exports, session.reporting.files, job, context)

    # 12. Share out the cores, open the file of --record or --replay, and choose the route of the collectives.
    threads = await session.set_threads(transport, start.places)
    context = context.add(shares_cores=await session.check_cores(transport, start.places, threads))
    context = context.add(ranks_on_device=start.assignment.ranks_on_own_device)
    context = context.add(message_order=await session.order_messages(transport, job, context, threads))
    context = await steps.route_collectives(job, context, connection)

    # 13. Start the data and the optimizer where the earlier run has left them, and prepare the rescue checkpoint.
    #     A worker of `fit` also plans the trials that it repeats during the training.
    context = await steps.start_from_earlier_run(job, context)
    if steps.is_fit and facts.training:
        context = context.add(late_trial=plan_late_trial(job, context, facts.training))
        context = context.add(late_check=plan_late_check(job, context))

    # 14. A custom loop connects rank 0 with the workers' scripts, and restores the scripts from the checkpoint.
    context = await job.kind.connect(transport, job, context)
    transport.is_starting = False
    session.reporting.observation.end_setup(transport)
    return ReadyRank(job, context, threads, scheduler_length, exports)


class _SetUpSteps:
    """The longer steps of `set_up` on one rank, in the order in which it calls them.

    This object holds no findings, and above all no model: each step takes the holders, and returns new holders.

    Attributes:
        device: The name of this rank's device.
        is_fit: False in a custom loop, where nnlo neither reads the batches nor runs the step.
    """

    def __init__(self, session: Session, transport: Transport, start: Start, job: JobPlan, loan: ExitStack) -> None:
        self._session = session
        self._transport = transport
        self._loan = loan
        self._rank = transport.rank
        self._node = job.topology.nodes[self._rank]
        self._verbose = job.config.verbose
        self.device = start.assignment.devices[self._rank]
        self.is_fit = not job.kind.is_loop

    def announce_if_slow(self, activity: str) -> AbstractContextManager[None]:
        """Return a context in which rank 0 names the `activity`, if it takes a few seconds."""
        return announce_if_slow(activity, rank=self._rank, verbose=self._verbose)

    def on_all(self, step: Callable[P, T], *arguments: P.args, **keywords: P.kwargs) -> Awaitable[T]:
        """Call `step` on every rank. If it fails on any rank, all ranks raise."""
        return run_on_all(self._transport, partial(step, *arguments, **keywords))

    def on_rank_zero(self, step: Callable[P, T], *arguments: P.args, **keywords: P.kwargs) -> Awaitable[T | None]:
        """Call `step` on rank 0; the other ranks get None. If it fails, all ranks raise."""
        return run_on_rank_zero(self._transport, partial(step, *arguments, **keywords))

    async def find_files(self, job: JobPlan, copies: ExitStack) -> JobPlan:
        """Step 1: find the data files, copy them to the cache, and take over the decisions of an earlier run."""
        transport, is_rank_zero = self._transport, self._rank == 0
        # train_files, val_files, inspected, ...
        job = await self._session.find_files(transport, job, needs_val_files=is_rank_zero)
        job = await follow_file_order(transport, job)  # train_files, file_listing
        if self.is_fit and (is_rank_zero or self._node.worker):
            self._loan.enter_context(redirect_default_device(self.device))
        with self.announce_if_slow("copying the data files"):
            job = await copy_to_cache(transport, job, copies)  # train_files, val_files
            # earlier, seeds, algo, scale, loss_rule, division
            job = await follow_earlier_run(transport, job, self._loan)
        return job.add(earlier_split=await find_training_split(transport, job))

    async def place_model(
        self,
        job: JobPlan,
        module: nn.Module,
        train_data: TrainingDataPlan,
        workers: WorkerPlaces,
        turn: LossTurn | None,
    ) -> JobPlan:
        """Step 3: check the model's methods, shape its lazy layers, and move it and the loss modules to the device."""
        transport, rank = self._transport, self._rank
        note_training(module, job, find_names(job.data, train_data.sample), warns=rank == 0)
        if self.is_fit:
            await self.on_all(refuse_unused_methods, job, module)
            attach_stand_ins(module, rank, workers.hosts, self._loan)
            if rank == 0:
                warn_of_hooks(job, module)
            job = job.add(loss=await self.on_all(borrow_loss_modules, transport, job, module, self._loan, turn))
        await shape_and_place(transport, job, module, train_data.sample, torch.device(self.device))
        await self.on_all(place_loss_modules, job, module, train_data.sample)
        return job.add(stored_shapes=await take_over_constants(transport, job, module))

    async def fit_to_model(self, job: JobPlan, module: nn.Module, train_data: TrainingDataPlan) -> JobPlan:
        """Step 4: adopt the schedulers, scale the learning rate, and complete the loss and the metrics."""
        job = job.add(scheduler=await self.on_all(adopt_schedulers, job, module))
        job = await self.on_all(fit_scale, job, train_data, module)  # scale, auto_scale, algorithm
        if job.config.warmup_steps is not None:
            job = job.add(epoch_steps=count_epoch_steps(job, train_data))
        with self.announce_if_slow("counting the labels"):
            loss = await resolve_weights(self._transport, job, module, is_replicated=train_data.is_replicated)
            job = job.add(loss=loss)
        if adapter_of(module).is_keras:
            # loss, metrics, algo
            job = await self.on_all(follow_keras, job, module, train_data.sample, self._rank == 0)
        return job.with_placed_objective(torch.device(self.device), module)  # loss, metrics

    async def probe_step(
        self,
        job: JobPlan,
        state: SavedState,
        train_data: TrainingDataPlan,
        val_data: ValidationDataPlan | None,
        old_views: OldViews,
    ) -> tuple[JobPlan, ModelFacts]:
        """Step 5 of `fit`: run the step on a few samples, and see whether the batches can be cut by their rows."""
        with (
            self.announce_if_slow("trying the model on a few samples"),
            watch_batch_axis(job, state.module, train_data) as axes,
        ):
            facts = await probe_model(self._transport, job, state, train_data, val_data, old_views)
        return job.add(whole_reason=await follow_data(self._transport, job, train_data, axes)), facts

    async def agree_on_division(
        self,
        job: JobPlan,
        protocol: ExchangePlan,
        state: SavedState,
        facts: ModelFacts,
        train_data: TrainingDataPlan,
        val_data: ValidationDataPlan | None,
    ) -> tuple[JobPlan, Agreement]:
        """Step 5 of `fit`: merge what the ranks' probes have found, and decide how a batch is divided."""
        transport = self._transport
        # In one process, a callback may change a buffer of the loss, which the worker then has to use.
        has_hooks = CallbackList(self._session.reporting.callbacks).may_change_training
        is_alone = transport.shares_process and transport.size == 2
        agreement = await agree(transport, job, protocol, state.module, facts, shares_loss=is_alone and has_hooks)
        job = job.add(loss=agreement.loss, metrics=agreement.metrics)
        job = job.add(changing_in_loss=agreement.changing_in_loss)
        # loss_rule, division, collates_whole, whole_reason, loss, loss_signatures
        job = await choose_loss_rule(
            transport, job, agreement.layout, state, train_data, facts.training, agreement.calls_gather
        )
        if job.needs_all_samples:
            samples = max(train_data.samples, (val_data and val_data.samples) or 0)
            job = read_as_one_batch(job, samples)  # data, val_data
        return job, agreement

    async def agree_without_probe(
        self, job: JobPlan, protocol: ExchangePlan, module: nn.Module
    ) -> tuple[JobPlan, Agreement]:
        """Step 5 of a custom loop, whose step nnlo cannot try: agree on what the model presumably changes."""
        with self.announce_if_slow("comparing the models of the ranks"):
            facts = await self.on_all(assume_facts, module)
            agreement = await agree(self._transport, job, protocol, module, facts)
            return job.add(loss=agreement.loss, metrics=agreement.metrics), agreement

    async def connect_ranks(
        self,
        job: JobPlan,
        protocol: ExchangePlan,
        module: nn.Module,
        agreement: Agreement,
        train_data: TrainingDataPlan,
        val_data: ValidationDataPlan | None,
    ) -> tuple[JobPlan, RankContext]:
        """Step 6: try the optimizer, complete the algorithm's `protocol`, and begin the rank's context with it."""
        transport, is_rank_zero = self._transport, self._rank == 0
        optimized = await self.on_all(describe_for_optimizer, job, agreement, module)
        algorithm, protocol = await self.on_all(plan_steps, job, protocol, optimized, module, train_data, self._node)
        job = job.add(algorithm=algorithm)
        if Observer.current:
            show_obstacles(Observer.current, job, protocol)
        whole_reason, syncs_norms = await self.on_all(plan_norms, job, protocol, module, train_data, is_rank_zero)
        job = job.add(whole_reason=whole_reason)
        job = job.add(loss_rule=apply_whole(job, train_data, warns=is_rank_zero))
        if self.is_fit:
            follow_state(job, module, agreement.layout)
        plan = await complete_plan(transport, job, protocol, agreement.weight_index, syncs_norms)
        seed_rank(transport, job)

        context = RankContext(plan=plan, train_data=train_data, val_data=val_data, device=torch.device(self.device))
        context = await self._session.link_ranks(transport, job, context, self._loan)  # exchange_group, team, ...
        context = context.add(module=module, layout=agreement.layout, optimized=optimized)
        context = hold_model(transport, job, context)  # local_state, turn
        if job.topology.servers > 1:
            context = context.add(slices=await self.on_all(plan_slices, job, context))
        await segment_exchanges(job, context)
        if is_rank_zero:
            warn_of_unread_options(job, validates=val_data is not None)
            warn_of_few_batches(job, train_data.batches)
        return job, context

    async def settle_schedule(
        self, job: JobPlan, context: RankContext, module: nn.Module, train_data: TrainingDataPlan
    ) -> JobPlan:
        """Step 6 of `fit`: settle when the schedulers step, and tell Lightning's stand-ins how steps are counted."""
        job = await settle_intervals(self._transport, job, context)  # scheduler_interval, scheduler_intervals
        for trainer in list_stand_ins(module):
            trainer.count_steps = partial(count_optimizer_steps, job, train_data.locator)
            trainer.step = job.loss.step
        if self._rank == 0:
            check_shards(job, context.plan, train_data)
        return job

    def keep_model_for_test(self, context: RankContext) -> None:
        """Step 7: if a test follows the training, tell it which model holds the result."""
        session = self._session
        if session.state.to_test and (self._rank == 0 or session.world.hosts_coordinator):
            session.state.to_test.module = context.module

    async def describe_run(self, job: JobPlan, context: RankContext, train_data: TrainingDataPlan) -> RankContext:
        """Step 8: fingerprint the data, and describe the run for the files that it writes."""
        training = fingerprint_training_data(self._transport, job, train_data)
        validation = fingerprint_validation_data(self._transport, job, context)
        if self._rank == 0:
            select_saved_tensors(context.module, job.config.output.save_trainable_only)
        provenance = await self.on_rank_zero(describe_provenance, job, context, training, validation)
        return context.add(provenance=provenance or {})

    async def order_samples(self, job: JobPlan, context: RankContext) -> RankContext:
        """Step 10: give each worker its share of a batch, and choose the order of the samples."""
        transport = self._transport
        context = context.add(read_ahead=await prepare_shares(transport, job, context))
        with self.announce_if_slow("choosing the order of the samples"):
            context = context.add(train_data=await choose_order(transport, job, context, self._loan))
            context = context.add(train_data=await prepare_sizes(transport, job, context))
        if (source := context.train_data.source) and isinstance(source.data, H5Data):
            source.data.keep_labels({})  # only the set-up needs them
        return context

    async def route_collectives(self, job: JobPlan, context: RankContext, connection: ExitStack) -> RankContext:
        """Step 12: choose between torch.distributed and MPI, and adapt the process and the data to the choice."""
        session, transport = self._session, self._transport
        context = await choose_route(session.world, transport, job, context)  # torch_group, group_advice, plan
        session.adapt_to_group(transport, job, context, connection)
        if self.is_fit and context.plan.route:
            has_group = context.torch_group is not None
            context = context.add(train_data=await follow_torch_group(transport, job, context.train_data, has_group))
        return context

    async def start_from_earlier_run(self, job: JobPlan, context: RankContext) -> RankContext:
        """Step 13: give the data and the optimizer their first state, and prepare the rescue checkpoint."""
        session, transport = self._session, self._transport
        await start_generator(transport, job, context.train_data, context.restored)
        await start_replay_check(transport, job, context)
        await adapter_of(context.module).share_optimizer_state(transport, job, has_trained=False)
        await session.gather_warnings(transport)
        context = context.add(rescue=await session.state.guard.begin_rescue(transport, job))
        return context.add(sends_states=bool(context.checkpointing or context.rescue or job.config.replay.replay))
