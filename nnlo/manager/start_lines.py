"""The line at the start of a log that says how a run steps: its mode, its optimizer, its rate and its batches."""

from __future__ import annotations

import math

from nnlo.adapter import adapter_of
from nnlo.algos import Pattern
from nnlo.optim.optimizer_set import OptimizerSet, as_list
from nnlo.roles.context import RankContext
from nnlo.training.job import Job


def describe_steps(job: Job, context: RankContext, mode: str) -> str:
    """The line for the log. It reads what the set-up has built, and calls no optimizer function of the user's."""
    reason = f" (because of {job.downpour_reason})" if job.downpour_reason else ""
    parts = [f"mode {mode}{reason}", _describe_optimizer(job, context), _describe_rate(job, context)]
    return "; ".join(filter(None, [", ".join(filter(None, parts)), _describe_batches(job)]))


def _describe_optimizer(job: Job, context: RankContext) -> str:
    spec = job.torch_optimizer
    model = context.optimized
    if spec is None:
        return "no optimizer but the mode's own steps"
    name = spec.name if job.kind.is_loop else model.optimizer_name or spec.name
    if isinstance(model.optimizers, OptimizerSet):  # those of a step that calls them itself
        name = " and ".join(type(optimizer).__name__.lower() for optimizer in as_list(model.optimizers.given))
    return f"optimizer {name}" if job.optimizer else f"optimizer {name} on each worker"


def _describe_rate(job: Job, context: RankContext) -> str:
    rate = _find_rate(job, context)
    if math.isnan(rate):
        return ""
    if job.scale and job.scale.rate != 1:
        return f"learning rate {rate * job.scale.rate:.3g} (scaled from {rate:g})"
    return f"learning rate {rate:g}"


def _find_rate(job: Job, context: RankContext) -> float:
    """The first group's rate, before any schedule; NaN if the optimizer has none."""
    model = context.optimized
    if job.kind.initial_rate is not None:
        return job.kind.initial_rate
    if schedule := adapter_of(context.module).find_rate_schedule(job):
        return schedule(0)
    if isinstance(model.optimizers, OptimizerSet):
        return model.optimizers.lr
    if model.optimizer_name:
        return model.optimizer_rate
    return job.optimizer.rate if job.optimizer else job.algorithm.rate


def _describe_batches(job: Job) -> str:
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
