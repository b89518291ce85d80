"""Finds the job's learning-rate schedulers, and settles whether each is stepped by epoch or by step."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import Any

from torch import nn
from torch.optim import Optimizer

from nnlo.adapter import adapter_of
from nnlo.checkpoint.fingerprint import SCHEDULER_INTERVALS
from nnlo.checkpoint.take_over import earlier_fingerprint
from nnlo.combinations import SCHEDULER
from nnlo.comm.agreement import run_and_broadcast
from nnlo.comm.base import Transport
from nnlo.errors import OptionsError
from nnlo.logs import announce
from nnlo.manager.facts import check_facts
from nnlo.manager.schedule_check import measure_run
from nnlo.migrations.schedules import infer_intervals
from nnlo.optim import OptimizerSpec
from nnlo.optim.module_optimizer import explain_creation, undo_changes
from nnlo.optim.optimizer_set import as_list
from nnlo.optim.scheduler_config import SchedulerConfig, split_schedulers
from nnlo.optim.scheduler_length import RunLength, UnclearInterval, describe_scheduler, find_interval, starts_at_zero
from nnlo.optim.schedules import SchedulerFunction
from nnlo.optim.wrappers import named_optimizers
from nnlo.roles.context import RankContext
from nnlo.roles.coordinator.controller import build_schedulers
from nnlo.roles.coordinator.idle_optimizer import IdleOptimizer
from nnlo.runtime.rng import isolated_rng
from nnlo.text.formatting import pluralize
from nnlo.torch_compat import mark_stepped
from nnlo.training.plan.job_plan import JobPlan


def adopt_schedulers(job: JobPlan, module: nn.Module) -> SchedulerFunction | None:
    """Return what builds the schedulers that the user's optimizer function returns, or else the job's own schedulers.

    Raises:
        OptionsError: If the function fails, or the job has another scheduler or rate.
    """
    spec = job.torch_optimizer
    if spec is None or spec.kind is not None:
        return job.scheduler
    _, configs = _call_function(job, spec, module)
    check_facts(job, {SCHEDULER: bool(configs or job.scheduler)})
    if not configs:
        return job.scheduler
    if job.scheduler is not None:
        raise OptionsError(f"optimizer '{spec.name}' returns a scheduler, and the run has another: drop one of them")
    if "lr" in spec.settings:
        raise OptionsError(
            f"optimizer '{spec.name}' returns a scheduler: drop --lr, and set the learning rate in that function"
        )
    if job.scheduler_interval == "step" and all(config.interval == "epoch" for config in configs):
        raise OptionsError(f"optimizer '{spec.name}' returns the interval 'epoch': drop --scheduler-interval step")
    return partial(_create_schedulers, job, spec, module)


async def settle_intervals(transport: Transport, job: JobPlan, context: RankContext) -> JobPlan:
    """Return the job with each scheduler's interval. Raises OptionsError on every rank if the user has to name it."""
    if job.scheduler is None:
        return job
    chosen = await run_and_broadcast(transport, partial(_choose_intervals, job, context))
    interval = "step" if any(own == "step" for _, _, own in chosen) else "epoch"
    return job.add(scheduler_interval=interval, scheduler_intervals=tuple(map(tuple, chosen)))


def _choose_intervals(job: JobPlan, context: RankContext) -> list[list[Any]]:
    """Build the schedulers on trial, and return the entries of `scheduler_intervals`."""
    run = measure_run(job, context.train_data)
    with isolated_rng(job.seed):
        configs = build_schedulers(job, context, IdleOptimizer(job, context))
        unstated = [config for config in configs if config.interval is None]
        entries = [describe_scheduler(config.scheduler) for config in configs]
        try:
            for number, saved in enumerate(_read_intervals(job, configs)[: len(configs)]):
                if configs[number].interval is None and entries[number][0] == saved[0]:
                    configs[number].interval = _keep_interval(configs[number], saved, run)
                    if saved[1] is None:  # no length has decided, so none may contradict the interval in later jobs
                        entries[number] = saved[:2]
            for config in configs:
                config.interval = config.interval or _choose_interval(config, run)
            for config in configs:
                config.interval = config.interval or _check_ordinary(config, configs, unstated)
        except UnclearInterval as reason:
            length = f"{pluralize(run.epochs, 'epoch')} with {pluralize(run.steps, 'step')}"
            raise OptionsError(
                f"{reason}, and this run has {length}: say when to step the scheduler, with --scheduler-interval step "
                "or --scheduler-interval epoch"
            ) from None
    for config in configs:
        unit = "update" if config.interval == "step" else "epoch"
        when = f"each {unit}" if config.frequency == 1 else f"every {config.frequency} {unit}s"
        announce(f"{type(config.scheduler).__name__} is stepped after {when}", job.config.verbose)
    return [[*entry, config.interval] for entry, config in zip(entries, configs, strict=True)]


def _read_intervals(job: JobPlan, configs: list[SchedulerConfig]) -> list[list[Any]]:
    """The `scheduler_intervals` of the run that the job resumes or replays; empty for a new run."""
    source = job.config.checkpoints.source
    earlier = earlier_fingerprint(source, job.config.replay.replay)
    if earlier is None:
        return []
    saved: list[list[Any]] | None = earlier.get(SCHEDULER_INTERVALS)
    return infer_intervals(source, configs) if saved is None else saved


def _keep_interval(config: SchedulerConfig, saved: list[Any], run: RunLength) -> str:
    """Return the `saved` interval. Raises UnclearInterval if the script has a new length in the other unit."""
    name, length = describe_scheduler(config.scheduler)
    _, saved_length, interval = saved
    found = None
    if saved_length not in (None, length):
        with suppress(UnclearInterval):
            found = _choose_interval(config, run)
    if found not in (None, interval):
        raise UnclearInterval(f"the saved run has stepped {name} by {interval}, but its length is now {length}")
    return str(interval)


def _choose_interval(config: SchedulerConfig, run: RunLength) -> str | None:
    return "epoch" if config.is_plateau or config.frequency > 1 else find_interval(config.scheduler, run)


def _check_ordinary(config: SchedulerConfig, configs: list[SchedulerConfig], unstated: list[SchedulerConfig]) -> str:
    """Return "epoch" for a scheduler that says nothing of its interval. Raises UnclearInterval if that is doubtful."""
    name = type(config.scheduler).__name__
    optimizer = config.scheduler.optimizer
    stepwise = [other for other in configs if other.interval == "step" and other.scheduler.optimizer is optimizer]
    if any(other in unstated for other in stepwise):
        raise UnclearInterval(f"{name} shares its optimizer with a scheduler that counts steps")
    if not stepwise and starts_at_zero(config.scheduler):
        raise UnclearInterval(f"{name} begins with the learning rate 0")
    return "epoch"


def _call_function(job: JobPlan, spec: OptimizerSpec, module: nn.Module) -> tuple[list[Any], list[SchedulerConfig]]:
    function = spec.source or job.builder.get_optimizer
    if function is None or job.kind.is_loop or adapter_of(module).is_keras:
        return [], []
    with explain_creation(spec.name), undo_changes(module), isolated_rng(job.seed):
        optimizers, configs = split_schedulers(spec.name, function(module))
    for config in configs:
        config.interval = config.interval or job.scheduler_interval
    return as_list(optimizers), configs


def _create_schedulers(
    job: JobPlan, spec: OptimizerSpec, module: nn.Module, target: Optimizer
) -> list[SchedulerConfig]:
    """Call the user's optimizer function again; return its schedulers, rewired to `target`'s parameter groups."""
    optimizers, configs = _call_function(job, spec, module)
    own_groups = [group for optimizer in optimizers for group in optimizer.param_groups]
    shared = {}
    for group, own in zip(target.param_groups, own_groups, strict=True):
        group.update({key: value for key, value in own.items() if key == "lr" or key not in group})
        shared[id(own)] = group
    for optimizer in optimizers:
        for part in named_optimizers(optimizer).values():
            part.param_groups[:] = [shared.get(id(own), own) for own in part.param_groups]
            vars(part).get("state", {}).clear()
            mark_stepped(part)
    return configs
