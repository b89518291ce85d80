"""A manager's call as each rank executes it: an evaluation, a check of the data, or a training.

A training takes the steps of `manager/setup/steps.py`, which calls the methods of `Session` for the steps that concern
the process and its output files. `run_rank_zero` or `run_other_rank` then runs the rank's role.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import nn

from nnlo.adapter import adapter_of
from nnlo.checkpoint.checkpointer import keep_best_monitor, measured_names
from nnlo.checkpoint.fingerprint import fingerprint
from nnlo.checkpoint.load import (
    check_output_files,
    is_restart,
    load_checkpoint,
    needs_load_hooks,
    open_checkpoint_folder,
    run_hooks_on_all,
)
from nnlo.checkpoint.take_over import earlier_fingerprint
from nnlo.combinations import SHARED_MEMORY
from nnlo.comm.agreement import all_gather_object, raise_on_all, run_and_broadcast, run_on_all, run_on_rank_zero
from nnlo.comm.base import Transport, World
from nnlo.comm.torch_group import TorchGroup
from nnlo.comm.unasked_group import UnaskedGroup
from nnlo.comm.virtual.local import LocalWorld, has_virtual_clock
from nnlo.comm.virtual.world import VirtualWorld
from nnlo.data.lists import FileList
from nnlo.errors import NnloError, OptionsError
from nnlo.logs import LOG, RunWarnings, announce
from nnlo.manager.check_data import check_job_data
from nnlo.manager.data_cache import copy_to_cache
from nnlo.manager.data_probe import inspect_ahead
from nnlo.manager.devices import DeviceAssignment, options_for_algorithm, take_devices
from nnlo.manager.facts import check_facts
from nnlo.manager.order.file_lookup import share_file_list
from nnlo.manager.order.separate_files import separate_files
from nnlo.manager.outputs import record_late_warnings
from nnlo.manager.rank_zero import Reporting, RunState, run_rank_zero
from nnlo.manager.schedule_check import check_optimizer_schedule, check_scheduler
from nnlo.manager.setup.instances import keep_trained_state
from nnlo.manager.setup.own_model import collect_local_state
from nnlo.manager.start_lines import announce_start
from nnlo.optim.scheduler_length import SchedulerLength, find_length
from nnlo.roles.context import RankContext
from nnlo.roles.coordinator.controller import TrainingController
from nnlo.roles.dispatch import run_role
from nnlo.roles.local_metrics import keep_metrics_local, list_given_objects
from nnlo.roles.plan import ExchangePlan
from nnlo.roles.replay import MessageOrder, open_message_order
from nnlo.roles.shards.sizing import warn_of_crowded_servers
from nnlo.roles.team import form_exchange_group, form_team
from nnlo.runtime.threads import (
    Placement,
    binding_warning,
    has_own_core,
    name_machine,
    own_placement,
    set_threads,
    set_threads_alone,
)
from nnlo.runtime.watchdog import Watchdog
from nnlo.storage.io.export import ModelExporter
from nnlo.tensors.default_device import redirect_default_device
from nnlo.tensors.flat import Layout
from nnlo.topology import Role
from nnlo.training.callbacks import CallbackList
from nnlo.training.default_mode import NeedsDownpour, find_stored_reason
from nnlo.training.history import History, begin_history, describe_file_list
from nnlo.training.job import Job
from nnlo.training.metric_monitor import MeasuredNames, known_mode
from nnlo.training.plan.job_plan import JobPlan
from nnlo.training.replay import FOLLOWS_BATCHES, WHOLE_PIPELINE, flatten_settings
from nnlo.training.seeds import seeds_by_purpose
from nnlo.training.signals import SignalCatcher
from nnlo.validation.evaluate import Evaluator, measure_worker
from nnlo.version import __version__


@dataclass(frozen=True)
class TrainingResult:
    """What rank 0 has after a training."""

    history: History
    plan: ExchangePlan
    epoch_batches: Sequence[int]  # one number for all workers, or one for each
    layout: Layout
    job: JobPlan  # as the set-up has adapted it
    reading: str  # how often an epoch reads the files, in words


class Start(NamedTuple):
    """What the ranks settle before anything depends on the mode. A set-up that begins anew reuses it."""

    places: list[Placement]  # the host and the cores of each rank
    assignment: DeviceAssignment  # the device of each rank
    overwrite: bool  # the option, as it was before a restart has allowed the run to replace its own files
    tries_master: bool = False  # whether the master trains only by default, so that a refusal is not final
    idle_reason: str = ""  # why the master does not train although it has a GPU to itself, for the log; else ""


class ReadyRank(NamedTuple):
    """The result of the set-up."""

    job: JobPlan
    context: RankContext
    threads: list[int]  # the number of threads of each rank
    scheduler_length: SchedulerLength | None  # on rank 0, the length of the first scheduler, if it is known
    exports: ModelExporter | None  # on rank 0, what writes the formats of `--export`


@dataclass(frozen=True, kw_only=True)
class Session:
    """What the manager's methods `train`, `evaluate` and `check_data` do on every rank."""

    world: World
    job: Job
    train_list: FileList  # like `val_list`, the files as the user has named them
    val_list: FileList
    settings: Mapping[str, Any]  # the settings in effect, as the history and a recorded run store them
    state: RunState  # what the training shares with its callbacks
    reporting: Reporting
    signals: SignalCatcher  # the signals that preempt the job
    unused_optimizer: str  # the warning that the mode does not use the model's optimizer; "" if none is due
    with_downpour: Callable[[str], Session]  # given the reason, the same job's session with Downpour as its mode
    may_choose_layout: bool  # whether the devices are yet to decide if the master trains; see `training_master`
    earlier_start: Start | None  # what the ranks have settled before, if the training begins again in another layout

    async def evaluate(
        self, transport: Transport, exports: Mapping[str, Path], is_shared: bool, restores_model: bool = False
    ) -> dict[str, float] | None:
        """Go through the validation data once, and write `exports`; returns loss and metrics on rank 0."""
        job = JobPlan.of(self.job, trains=False)
        job = await self.find_files(transport, job, needs_val_files=transport.rank == 0)
        model = self.state.model
        evaluator = Evaluator(self.world, transport, job, model, exports, is_shared, restores_model, self.signals)
        return await evaluator.run()

    async def check_data(self, transport: Transport) -> list[str]:
        """Check all files; returns the lines of the report."""
        job = await self.find_files(transport, JobPlan.of(self.job))
        with ExitStack() as copies, redirect_default_device("cpu"):
            return await check_job_data(transport, await copy_to_cache(transport, job, copies), job)

    async def check_stored_mode(self, transport: Transport) -> None:
        """Raise NeedsDownpour if the mode is open, and the run to resume or to replay has not split its batches."""
        config = self.job.config
        stored = config.checkpoints.source, config.replay.replay
        if not (self.job.algo.is_mode_open and any(stored)):
            return
        reason = await run_and_broadcast(transport, lambda: find_stored_reason(config, earlier_fingerprint(*stored)))
        if reason:
            raise NeedsDownpour(reason)

    async def run_rank_zero(self, transport: Transport, start: Start, ready: ReadyRank) -> TrainingResult:
        """Announce the training and run the role of rank 0, once that rank is set up."""
        job, context, _, scheduler_length, exports = ready
        announce_start(self.world, transport, job, context, self.settings["mode"], start.assignment)
        if start.idle_reason and not job.has_server:
            announce(f"rank 0 computes no gradients, {start.idle_reason}", job.config.verbose)
        if self.unused_optimizer and not (job.scale and job.scale.takes_model_optimizer):
            LOG.warning("%s", self.unused_optimizer)
        warn_of_crowded_servers(job.topology, [host for host, _ in start.places], transport.job_ranks)
        if not context.resuming:
            check_scheduler(job, context.train_data, scheduler_length)
            check_optimizer_schedule(job, context.train_data, adapter_of(context.module).find_schedule_length(job))
        history = self._begin_history(transport, start, ready)
        role = run_rank_zero(transport, job, context, self.state, replace(self.reporting, exports=exports), history)
        try:
            await (context.turn.run(role) if context.turn else role)
        finally:
            context.message_order.close()
            CallbackList(self.reporting.callbacks).close()
        await adapter_of(context.module).share_optimizer_state(transport, job, has_trained=True)
        data = context.train_data
        return TrainingResult(history, context.plan, data.epoch_batches, context.layout, job, data.reading)

    async def run_other_rank(self, transport: Transport, start: Start, ready: ReadyRank) -> None:
        """Run the role of any rank but 0, then send what `run_rank_zero` collects for the history."""
        job, context = ready.job, ready.context
        host, _ = start.places[transport.rank]
        rank = transport.rank_in_job(transport.id)
        log_extra = {"worker": rank}
        LOG.info("begins on %s, torch threads: %d", host, torch.get_num_threads(), extra=log_extra)
        watchdog = self.state.guard.watchdog
        watchdog.name = f"rank {rank} on {host}"
        try:
            waited = await run_role(transport, job, context)
        finally:
            watchdog.end()
            if context.team:
                context.team.close()
        if context.torch_group:  # not after an error: it would wait for collectives that never end
            context.torch_group.close()
        keep_trained_state(job, context, transport.id)
        LOG.info("done", extra=log_extra)
        await collect_local_state(transport, context.local_state)
        is_worker = job.topology.nodes[transport.rank].role is Role.WORKER
        if job.config.training.worker_accuracy:
            metrics = await run_on_all(transport, lambda: measure_worker(job, context) if is_worker else None)
            await all_gather_object(transport, [str(transport.id), metrics] if is_worker else None)
        await self.reporting.observation.end(transport, is_worker)
        await all_gather_object(transport, [waited, context.warnings.redacted()])
        await raise_on_all(transport, None)
        await adapter_of(context.module).share_optimizer_state(transport, job, has_trained=True)

    async def add_late_warnings(self, transport: Transport, result: TrainingResult | None) -> None:
        """Add the warnings of all ranks since `train` has returned `result` to its history and files."""
        await self.gather_warnings(transport)
        if result:
            record_late_warnings(self.reporting.files, result.history, self.state.warnings)

    async def start(self, transport: Transport) -> Start:
        """Compare the versions of nnlo, reserve the output names, and take the devices."""
        overwrite = self.state.overwrite
        transport.is_starting = True
        self.reporting.observation.begin(transport)
        if self.earlier_start:
            return self.earlier_start
        gathered = await all_gather_object(transport, [__version__, own_placement()])
        expected = gathered[0][0]
        if other := next((f"{host} has {version}" for version, (host, _) in gathered if version != expected), None):
            fault = f"rank 0 has nnlo {expected}, and {other}: install the same version on all hosts"
            await raise_on_all(transport, OptionsError(fault))
        await self.state.guard.begin(transport, self.reporting.files)
        await run_on_rank_zero(transport, self._check_output_files)
        workers = [node.rank for node in self.job.topology.nodes if node.worker]
        options = options_for_algorithm(self.job.config.devices, self.job.algo.algorithm, warns=transport.rank == 0)
        assignment = await take_devices(self.world, transport, options, workers, validators=[0])
        return Start([place for _, place in gathered], assignment, overwrite)

    async def link_ranks(
        self, transport: Transport, job: JobPlan, context: RankContext, loan: ExitStack
    ) -> RankContext:
        """Form the groups in which this rank exchanges updates and gradients."""
        node = job.topology.nodes[transport.rank]
        group = await form_exchange_group(transport, job, node)
        team = await form_team(transport, job, node, context.device)
        if team:
            loan.callback(team.close)  # also if the job is refused before the team has begun
        if context.plan.is_in_place:
            facts = {SHARED_MEMORY: not group or group.has_shared_memory}
            await run_on_all(transport, partial(check_facts, job, facts))
        return context.add(
            exchange_group=group,
            team=team,
            idle_wait=lambda group, sources: group.wait(sources),
            signals=self.signals,
            watchdog=self.state.guard.watchdog,
            warnings=RunWarnings() if isinstance(self.world, VirtualWorld) else self.state.warnings,
        )

    async def read_checkpoint(
        self, transport: Transport, job: JobPlan, context: RankContext, overwrite: bool
    ) -> RankContext:
        """Open the checkpoint folder, and read the checkpoint to resume from, if there is one."""
        folder = job.config.checkpoints.checkpoint
        source = job.config.checkpoints.source
        if folder is not None:
            await run_on_rank_zero(transport, partial(open_checkpoint_folder, folder, source, overwrite))
        if source is None:
            return context
        files, callbacks = self.reporting.files, self.reporting.callbacks
        load = partial(load_checkpoint, source, job, context, files, overwrite, self.state, callbacks)
        restored = await run_on_rank_zero(transport, load)
        own = [restored is not None, restored is not None and needs_load_hooks(context)]
        resuming, has_hooks = (await all_gather_object(transport, own))[0]
        context = context.add(resuming=resuming, restored=restored)
        if has_hooks:
            await run_hooks_on_all(transport, job, context)
        return context

    async def check_cores(self, transport: Transport, places: Sequence[Placement], threads: list[int]) -> bool:
        """Return whether this rank shares its cores. A rank with a core of its own polls for messages at full speed."""
        if isinstance(self.world, VirtualWorld):
            return False
        machines = await all_gather_object(transport, [name_machine(), places[transport.rank][1]])
        shares_cores = not has_own_core(transport.rank, machines, threads)
        if not shares_cores:
            transport.enable_busy_poll()
        return shares_cores

    async def order_messages(
        self, transport: Transport, job: JobPlan, context: RankContext, threads: list[int]
    ) -> MessageOrder:
        """Open the file of `--record` or `--replay`; returns the order in which rank 0 receives messages."""
        if job.config.replay.record is None and job.config.replay.replay is None:
            return MessageOrder()
        # The header that --record stores, and --replay compares.
        device_options = self.job.config.devices.recorded()
        settings = {**self.settings, **job.algo.recorded()}  # the set-up may have chosen the optimizer
        header = flatten_settings({name: value for name, value in settings.items() if name not in device_options})
        header |= {"ranks": transport.size, "threads": threads, "checkpoints": str(context.checkpointing)}
        if job.is_pipelined and job.earlier.keeps_pipeline:
            header[WHOLE_PIPELINE] = True
        if context.layout.norms:
            header[FOLLOWS_BATCHES] = True
        header |= fingerprint(job, context.layout, context.train_data, context.provenance, as_earlier=True)
        return await run_on_rank_zero(transport, partial(open_message_order, job, header)) or MessageOrder()

    def adapt_to_group(self, transport: Transport, job: JobPlan, context: RankContext, connection: ExitStack) -> None:
        """Keep a default group of torch.distributed from harming the training, and from outliving a refusal."""
        if context.torch_group:
            connection.enter_context(_close_if_refused(transport, context.torch_group))
        watchdog = self.state.guard.watchdog
        if context.group_advice:
            watchdog.advice = context.group_advice.after_stall
        if context.torch_group and job.config.ranks.master_trains and not job.kind.is_loop:
            watchdog.is_deadlocked = partial(_is_awaited_by_rank_zero, watchdog)
            connection.callback(setattr, watchdog, "is_deadlocked", None)  # a reference cycle
        if not job.kind.is_loop:
            given = list_given_objects(job, self.reporting.callbacks)
            connection.enter_context(keep_metrics_local(context.module, given, context.group_advice is not None))

    async def gather_warnings(self, transport: Transport) -> None:
        """Give rank 0 the warnings of the other processes."""
        if isinstance(self.world, VirtualWorld):
            return
        gathered = await all_gather_object(transport, self.state.warnings.redacted() if transport.rank else [])
        if transport.rank == 0:
            self.state.warnings.extend(text for texts in gathered for text in texts)

    async def find_files(self, transport: Transport, job: JobPlan, needs_val_files: bool = True) -> JobPlan:
        """Return the job with the files that this rank's host finds in the lists, without those that it leaves out."""
        train_files = await share_file_list(transport, self.train_list, "--train-data")
        val_files = await share_file_list(transport, self.val_list, self.job.config.scored_set.flag, needs_val_files)
        scored = tuple(  # so that the list is not looked up again
            each._replace(files=val_files) if each.files is self.val_list else each for each in self.job.scored_files
        )
        job = job.add(train_files=train_files, val_files=val_files, scored_files=scored)
        return await separate_files(transport, await inspect_ahead(transport, job))

    def _check_output_files(self) -> None:
        files = self.reporting.files
        self.state.overwrite |= is_restart(self.job.config.checkpoints.source, files)
        if files:
            files.overwrite = self.state.overwrite
            check_output_files(files, self.job.config.checkpoints)

    def check_callbacks(self, job: JobPlan, context: RankContext) -> None:
        """Raise OptionsError if a callback or `--keep-best` follows a metric that the run does not measure."""
        CallbackList(self.reporting.callbacks).check(measured_names(job, context))
        keep_best_monitor(job, context)

    async def set_threads(self, transport: Transport, places: Sequence[Placement]) -> list[int]:
        """Fit this rank's threads to its cores; returns the number of threads of each rank."""
        if isinstance(self.world, LocalWorld):
            set_threads_alone()
        if isinstance(self.world, VirtualWorld):
            return await all_gather_object(transport, torch.get_num_threads())
        masters = [node.rank for node in self.job.topology.nodes if not node.worker]
        if warning := binding_warning(transport.rank, places, masters, os.cpu_count() or 1):
            LOG.warning(warning)
        is_hosted = transport.shares_process and transport.rank == 0  # it has no threads but the first worker's
        own = 0 if is_hosted else set_threads(transport.rank, places, masters)
        return await all_gather_object(transport, own)

    def _begin_history(self, transport: Transport, start: Start, ready: ReadyRank) -> History:
        job, context = ready.job, ready.context
        hosts = [host for host, _ in start.places]
        files = self.reporting.files
        arguments = {**self.job.config.arguments, **self.settings, **job.algo.recorded()}
        arguments |= job.kind.describe_arguments()
        if job.data.awaits_batch_size:
            arguments["batch"] = job.data.requested_batch
        if job.seeds.is_from_script:
            arguments["seed"] = job.seeds.base
        history = begin_history(
            context.restored.resumed_history if context.restored else None,
            model=self.job.builder.name,
            trial=files.trial_name if files else None,
            arguments=arguments,
            **job.seeds.recorded(),
            seeds=seeds_by_purpose(job.seeds.training, list(transport.peers), self.job.topology.rank_with_one_server),
            ranks=len(hosts),
            hosts=hosts,
            threads=ready.threads,
            devices=start.assignment.devices,
            parameters=context.optimized.layout.numel + context.layout.sharded,
            train_data=describe_file_list(self.train_list),
            val_data=describe_file_list(self.val_list),
            train_samples=context.train_data.samples if job.kind.has_dataset else 0,
            val_samples=context.val_data.samples if context.val_data else 0,
        )
        _record_measured(history, job, context.module)
        if self.world.hosts_coordinator:
            history["processes"] = 1 if isinstance(self.world, LocalWorld) else len(hosts) - 1
        if has_virtual_clock(self.world):
            history["virtual"] = True
        if attempts := self.state.guard.list_attempts():
            history["attempts"] = attempts
        if job.scale:
            keeps_rate = job.auto_scale is not None and job.auto_scale.keeps_rate
            announce(f"{'as in the saved run' if keeps_rate else '--scale auto'}: {job.scale}", job.config.verbose)
            history["scale"] = job.scale.recorded()
            history["arguments"] |= job.scale.options
            if not keeps_rate:
                history["arguments"]["scale"] = "auto"
        elif job.auto_scale and job.auto_scale.is_explicit:
            LOG.info("--scale auto: nothing to change for this mode and number of workers")
        return history


def try_schedulers(job: JobPlan, context: RankContext) -> SchedulerLength | None:
    """Build the job's schedulers; returns the length of the first that steps at each interval. Raises OptionsError."""
    controller = TrainingController(job, context, CallbackList(), lambda: 0)
    controller.publish()
    for config in controller.schedulers:
        if config.interval == job.scheduler_interval and config.frequency == 1:
            return find_length(config.scheduler)
    return None


def _is_awaited_by_rank_zero(watchdog: Watchdog, seconds: float) -> bool:
    """Whether this worker of `fit` has waited for `seconds`, while rank 0 has waited for it in torch.distributed.

    Nothing times the callbacks and metrics of rank 0, which may rightly be slow, and the group has no timeout.
    """
    group = UnaskedGroup.current
    return group is not None and group.has_lagged_behind_first(seconds) and watchdog.has_been_idle(seconds)


@contextmanager
def _close_if_refused(transport: Transport, group: TorchGroup) -> Iterator[None]:
    """Close `group` after an error that leaves no collective under way, since the script may catch it and go on."""
    try:
        yield
    except NnloError as error:
        if error.agreed or transport.is_starting:
            group.close()
        raise


def _record_measured(history: History, job: JobPlan, module: nn.Module) -> None:
    """Write into `history` the metrics that the run really measures, with their modes; drop an unused default loss."""
    arguments = history["arguments"]
    step = job.loss.step
    if job.kind.own_loss or step.training or step.label_name or adapter_of(module).computes_loss(job):
        arguments["loss"] = None
    arguments["metrics"] = [metric.name for metric in job.metrics]
    measured = MeasuredNames(job.metrics, True, step)
    if names := [*step.list_measured(validates=False), *step.list_measured(validates=True)]:
        modes = {name: known_mode(name, measured) for name in names}
        arguments["metric_modes"] = arguments.get("metric_modes", {}) | modes
    if step.tracker and step.tracker.aliases:
        history["metric_aliases"] = list(step.tracker.aliases)
    if (name := adapter_of(module).display_name(job.builder.name)) != job.builder.name:
        history["model_class"] = name
