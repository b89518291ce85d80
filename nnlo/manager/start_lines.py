"""The lines that a run logs before it trains: what it trains on which ranks, and how it steps on which devices.

Each fact stands once. Only a run that a user may want to change gets further lines.
"""

from __future__ import annotations

import math

from nnlo.adapter import adapter_of
from nnlo.algos import Pattern
from nnlo.comm.base import Transport, World
from nnlo.comm.virtual.local import LocalWorld, has_virtual_clock
from nnlo.comm.virtual.world import VirtualWorld
from nnlo.logs import LOG, announce
from nnlo.manager.devices import DeviceAssignment, log_assignment
from nnlo.manager.schedule_check import describe_epoch_steps, describe_fewer_steps
from nnlo.optim.optimizer_set import OptimizerSet, as_list
from nnlo.reporting.advice import describe_carrier, describe_computing, describe_global_batch, describe_repeated_reading
from nnlo.roles.context import RankContext
from nnlo.roles.peers.route import describe_missing_overlap
from nnlo.roles.plan import Backend, ExchangePlan
from nnlo.text.formatting import pluralize
from nnlo.training.plan.job_plan import JobPlan


def announce_start(
    world: World, transport: Transport, job: JobPlan, context: RankContext, mode: str, assignment: DeviceAssignment
) -> None:
    """Log the lines on rank 0. They read what the set-up has built, and call no optimizer function of the user's."""
    data = context.train_data
    fixed = f"fixed micro-batches, so BatchNorm and padding see {job.config.ranks.micro_batch} samples at a time"
    first_line = [
        _describe_model(job, context),
        _describe_ranks(world, job),
        describe_global_batch(job, data),
        fixed if job.config.ranks.fixed_micro_batches else "",
        job.loss_rule.summary,
        job.kind.describe_length() if job.kind.describe_length else describe_epoch_steps(job, data),
        describe_missing_overlap(transport, job, context),
    ]
    settings = [_describe_mode(world, job, mode), _describe_optimizer(job, context), _describe_rate(job, context)]
    second_line = [", ".join(filter(None, settings)), _describe_batches(job)]
    further_lines = [describe_fewer_steps(job, data)]
    if not job.config.is_trial:  # a search says these once for all trials
        exchange = _describe_exchange(world, job, context.plan)
        second_line.append(describe_computing(assignment.gpu_models, exchange))
        further_lines.append(describe_repeated_reading(job, data))
    lines = ["; ".join(filter(None, parts)) for parts in (first_line, second_line)]
    for line in filter(None, [*lines, *further_lines]):
        announce(line, job.config.verbose)
    LOG.debug("exchange: %s", context.plan)
    log_assignment(job.config.devices, assignment)


def _describe_model(job: JobPlan, context: RankContext) -> str:
    """The model's name and size, and the sizes of its data."""
    name = adapter_of(context.module).display_name(job.builder.name)
    if job.kind.other_models:  # the count of parameters includes theirs
        name += f" and {pluralize(job.kind.other_models, 'other model')}"
    sizes = f"{context.optimized.layout.numel + context.layout.sharded:,} parameters"
    if job.kind.has_dataset:
        sizes += f", {context.train_data.samples:,} training samples"
    if context.val_data and context.val_data.samples:
        sizes += f", {context.val_data.samples:,} to validate on"
    return f"{name}: {sizes}"


def _describe_ranks(world: World, job: JobPlan) -> str:
    if isinstance(world, LocalWorld):
        return "one process (for more: mpirun -np 3 ...)"
    if world.hosts_coordinator:
        return f"{job.topology.size - 1} ranks, which all train"
    ranks = job.topology.describe(job.has_master, all_train=False)
    return f"{ranks} on the virtual clock, so times and speeds are simulated" if has_virtual_clock(world) else ranks


def _describe_mode(world: World, job: JobPlan, mode: str) -> str:
    """The mode; "" for the default in one process, where nothing is exchanged."""
    if isinstance(world, LocalWorld) and job.algo.is_mode_open:
        return ""
    reason = f" (because of {job.algo.downpour_reason})" if job.algo.downpour_reason else ""
    if not job.has_server:
        return f"mode {mode}{reason}"
    return f"{'synchronous' if job.algorithm.synchronous else 'asynchronous'} mode {mode}{reason}"


def _describe_exchange(world: World, job: JobPlan, plan: ExchangePlan) -> str:
    """What travels between the ranks' GPUs, and how; "" if only one process trains."""
    has_one_trainer = job.topology.workers == job.topology.processes == 1 and not job.has_server
    if has_one_trainer or isinstance(world, VirtualWorld):
        return ""
    if job.kind.has_wrappers and not plan.route.startswith("by "):
        return "gradients by torch.distributed"
    content = "gradients" if plan.sends_gradient or job.kind.is_loop else "updates"
    if plan.backend is not Backend.MESSAGES:
        return f"{content} through shared memory"
    return f"{content} {describe_carrier(plan.route)}"


def _describe_optimizer(job: JobPlan, context: RankContext) -> str:
    spec = job.torch_optimizer
    model = context.optimized
    if spec is None:
        return "no optimizer but the mode's own steps"
    name = spec.name if job.kind.is_loop else model.optimizer_name or spec.name
    if isinstance(model.optimizers, OptimizerSet):  # those of a step that calls them itself
        name = " and ".join(type(optimizer).__name__.lower() for optimizer in as_list(model.optimizers.given))
    return f"optimizer {name}" if job.optimizer else f"optimizer {name} on each worker"


def _describe_rate(job: JobPlan, context: RankContext) -> str:
    rate = _find_rate(job, context)
    if math.isnan(rate):
        return ""
    if job.scale and job.scale.rate != 1:  # a line of its own has the factor
        return f"learning rate {rate * job.scale.rate:.3g}"
    return f"learning rate {rate:g}"


def find_script_rate(job: JobPlan, context: RankContext) -> float | None:
    """The first learning rate if a custom loop's optimizer or a schedule of Keras sets it; else None."""
    if job.kind.initial_rate is not None:
        return job.kind.initial_rate
    schedule = adapter_of(context.module).find_rate_schedule(job)
    return schedule(0) if schedule else None


def _find_rate(job: JobPlan, context: RankContext) -> float:
    """The first group's rate, before any schedule; NaN if the optimizer has none."""
    model = context.optimized
    if (rate := find_script_rate(job, context)) is not None:
        return rate
    if isinstance(model.optimizers, OptimizerSet):
        return model.optimizers.lr
    if model.optimizer_name:
        return model.optimizer_rate
    return job.optimizer.rate if job.optimizer else job.algorithm.rate


def _describe_batches(job: JobPlan) -> str:
    """How many batches a step takes; "" if one, or if a custom loop decides that."""
    algorithm = job.algorithm
    if job.kind.is_loop or job.data.is_full_batch or algorithm.pattern is Pattern.GOSSIP:
        return ""
    if job.optimizer is None:  # a worker steps after each of its batches
        return f"a worker exchanges after every {algorithm.sync_every} batches" if algorithm.sync_every > 1 else ""
    batches = job.step_batches
    if job.has_server and not algorithm.synchronous:
        batches *= job.server.aggregate
    elif job.has_server:
        batches -= job.server.backup_workers * algorithm.sync_every
    if batches == 1:
        return ""
    is_upper_limit = job.has_server and not algorithm.synchronous and job.topology.masters > 1
    return f"each step takes {'up to ' if is_upper_limit else ''}{batches} batches"
