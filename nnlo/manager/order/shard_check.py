"""Warns of shards that keep the workers from taking full rounds together, unless the workers cycle through them."""

from __future__ import annotations

import math

from nnlo.algos import Pattern
from nnlo.data.plan import TrainingDataPlan
from nnlo.data.scheduler import even_share
from nnlo.logs import LOG
from nnlo.roles.plan import ExchangePlan, StepKind
from nnlo.text.formatting import pluralize
from nnlo.training.plan.job_plan import JobPlan

#: Shards are too unequal if, on average, a worker has batches in less than this share of an epoch's rounds. One of two
#: workers then trains alone in most rounds.
_LEAST_BUSY = 0.75


def check_shards(job: JobPlan, plan: ExchangePlan, data: TrainingDataPlan) -> None:
    """Warn if some workers run out of batches long before others, or if an epoch is too short for one round."""
    if job.cycles_data or job.data.is_full_batch or not job.trains:
        return
    shards = _count_worker_batches(job, plan, data)
    if job.rounds and plan.is_synchronous and job.rounds * plan.sync_every <= min(shards):
        return  # the run ends before any worker runs out
    if plan.pattern is Pattern.COLLECTIVE and job.algorithm.worker_optimizer and plan.sync_every >= max(shards):
        return  # FedAvg as published: each round is one pass over every shard
    cycling = _advise_cycling(job, plan)
    rounds = [math.ceil(batches / plan.sync_every) for batches in shards]
    # A difference of one round may come from a single sample.
    if max(rounds) - min(rounds) > 1 and sum(rounds) < _LEAST_BUSY * max(rounds) * len(rounds):
        LOG.warning(
            "--data-split %s gives the workers %d to %d batches in an epoch, so those with the most train on alone, "
            "and the model leans towards their data: give %s",
            job.data_split, min(shards), max(shards),
            f"{cycling}, or --data-split even" if cycling else "--data-split even",
        )  # fmt: skip
    is_chosen = job.config.facts.get("--sync-every") and "--sync-every" not in job.config.default_flags
    if is_chosen and plan.sync_every > min(max(shards), min(shards) + 1):  # equal shards may differ by a batch
        LOG.warning(
            "--sync-every %d is more than the %s that a worker has in an epoch, whose end cuts each round short: "
            "give %s--sync-every %d",
            plan.sync_every, pluralize(min(shards), "batch"), f"{cycling}, or " if cycling else "", min(shards),
        )  # fmt: skip


def _count_worker_batches(job: JobPlan, plan: ExchangePlan, data: TrainingDataPlan) -> list[int]:
    """The batches that each worker can take in an epoch; those of generators are estimated."""
    workers = job.topology.workers
    if job.splits_batches:
        return [data.batches]
    if data.generated_batches:
        return [math.ceil(data.batches / workers)]
    if len(data.epoch_batches) > 1:
        return list(data.epoch_batches)
    if not plan.is_synchronous or plan.backup_workers:  # a worker takes whole rounds from the common pool
        return [data.batches]
    shares = (even_share(data.batches, worker, workers) for worker in range(workers))
    return [stop - first for first, stop in shares if stop > first]


def _advise_cycling(job: JobPlan, plan: ExchangePlan) -> str:
    """The flags with which the workers cycle through their shards; empty if this training cannot have them."""
    if job.splits_batches or plan.step is StepKind.CLOSURE:
        return ""
    if plan.pattern is Pattern.COLLECTIVE:
        return "--cycle-data"
    return f"--cycle-data with --mode {'local' if job.algorithm.worker_optimizer else 'allreduce'}"
