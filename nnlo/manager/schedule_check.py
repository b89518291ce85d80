"""Counts the steps of a run for the log, and warns of a learning rate schedule or of shards that do not fit them.

The schedule of a resumed run is not checked.
"""

from __future__ import annotations

import math

from nnlo.algos import Pattern
from nnlo.data.plan import TrainingDataPlan
from nnlo.data.scheduler import UNBOUNDED, even_share
from nnlo.logs import LOG
from nnlo.optim.scheduler_length import RunLength, SchedulerLength
from nnlo.roles.plan import ExchangePlan, StepKind
from nnlo.text.formatting import pluralize
from nnlo.training.plan.job_plan import JobPlan

#: Shards are too unequal if, on average, a worker has batches in less than this share of an epoch's rounds. One of two
#: workers then trains alone in most rounds.
_LEAST_BUSY = 0.75


def has_known_steps(job: JobPlan) -> bool:
    """Whether the steps of the run are those counted here.

    They are not if timing decides how many updates an aggregator merges, or if the epochs of `--cycle-data` end by
    their samples, of which the last batch of each shard may have fewer.
    """
    if job.config.data.cycle_data and job.rounds is None:
        return False
    return job.algorithm.synchronous or job.topology.masters == 1


def count_epoch_steps(job: JobPlan, data: TrainingDataPlan) -> int:
    """The steps of an epoch that a scheduler can go by."""
    return _divide_epoch(job, data, job.round_batches)


def describe_epoch_steps(job: JobPlan, data: TrainingDataPlan) -> str:
    """The steps of an epoch, for the log."""
    return f"{pluralize(count_epoch_steps(job, data), 'step')} an epoch"


def describe_fewer_steps(job: JobPlan, data: TrainingDataPlan) -> str:
    """The line for the log if the workers take fewer steps than one process with the same options; else ""."""
    if job.topology.workers == 1 or job.splits_batches or job.data.is_full_batch or job.rounds is not None:
        return ""
    batches, epochs = job.kind.count_epoch() if job.kind.count_epoch else (data.batches, job.epochs)
    has_local_steps = _has_local_steps(job)
    plain = math.ceil(batches / (1 if has_local_steps else job.algorithm.sync_every))
    step_batches = _count_step_batches(job)
    steps = math.ceil(batches / step_batches) if job.kind.is_loop else _divide_epoch(job, data, step_batches)
    if steps >= plain or batches >= UNBOUNDED:
        return ""

    def describe(epoch_steps: int) -> str:
        if epochs is None:
            return f"{pluralize(epoch_steps, 'step')} an epoch"
        return pluralize(epochs * epoch_steps, "step")

    subject = "each worker" if has_local_steps else "this run"
    about = "" if has_known_steps(job) and not data.generated_batches else "about "
    counts = f"{subject} takes {about}{describe(steps)}, where one process takes {describe(plain)}"
    return f"with {job.topology.workers} workers, {counts}"


def _has_local_steps(job: JobPlan) -> bool:
    """Whether each worker steps weights of its own after each of its batches."""
    algorithm = job.algorithm
    return job.optimizer is None or algorithm.worker_optimizer is not None or algorithm.pattern is Pattern.GOSSIP


def _count_step_batches(job: JobPlan) -> int:
    """The batches that all workers compute for one step of an optimizer."""
    if _has_local_steps(job):
        return job.topology.workers
    return job.step_batches if job.algorithm.synchronous else job.step_batches * job.server.aggregate


def _divide_epoch(job: JobPlan, data: TrainingDataPlan, step_batches: int) -> int:
    """The steps of an epoch, if each takes `step_batches` batches."""
    if job.data.is_full_batch:
        return 1
    batches = data.batches
    if job.config.data.cycle_data:  # an epoch ends by its samples, even if every worker has all of them
        has_all_samples = job.data_split is not None and job.data_split.name == "shared"
        batches = data.epoch_batches[0] if has_all_samples else batches
    elif job.algorithm.synchronous and step_batches >= job.topology.workers and not data.generated_batches:
        batches = max(data.epoch_batches) * len(data.epoch_batches)  # the longest part decides
    return math.ceil(batches / step_batches)


def _count_steps(job: JobPlan, data: TrainingDataPlan, step_batches: int) -> tuple[int, int]:
    """The steps of the run, if each takes `step_batches` batches; and how many of them have fewer batches."""
    if job.rounds is not None:
        return math.ceil(job.rounds * job.round_batches / step_batches), 0
    has_remainder = data.batches > step_batches and data.batches % step_batches
    return job.epochs * _divide_epoch(job, data, step_batches), job.epochs if has_remainder else 0


def measure_run(job: JobPlan, data: TrainingDataPlan) -> RunLength:
    """The length of the run, to compare with that of a scheduler."""
    job = job.with_length(data.samples)
    steps, rounding = _count_steps(job, data, job.round_batches)
    if job.rounds is not None or job.data.is_full_batch:
        return RunLength(job.epochs, steps, rounding, steps, (range(steps, steps + 1),))
    fewest, most = _bound_epoch_batches(job, data)
    fewest_steps = min(steps, job.epochs * (fewest // job.round_batches))
    most_steps = max(steps, job.epochs * math.ceil(most / job.round_batches))
    counts = (range(fewest_steps, most_steps + 1), range(job.epochs * fewest, job.epochs * most + 1))
    return RunLength(job.epochs, steps, rounding, job.epochs * data.batches, counts)


def _bound_epoch_batches(job: JobPlan, data: TrainingDataPlan) -> tuple[int, int]:
    """The batches of an epoch without its short batch and with it, whether this run trains on that batch or not."""
    size = job.data.batch_size
    samples = data.index.samples if data.index else data.samples  # before `drop_last` has left some out
    if samples > data.batches * size:
        return data.batches, data.batches + (samples < (data.batches + 1) * size)
    # Each worker's own part of the data may end with a short batch.
    return max(samples // size, data.batches - len(data.epoch_batches)), data.batches


def check_scheduler(job: JobPlan, data: TrainingDataPlan, length: SchedulerLength | None) -> None:
    """Warn if the scheduler that rank 0 steps has a length that does not fit the run."""
    if length is None:
        return
    steps, rounding = _count_steps(job, data, job.round_batches)
    if job.scheduler_interval == "step":
        if has_known_steps(job) and not length.fits(steps, rounding):
            LOG.warning("%s, and this run has %d: %s", length, steps, length.advise(steps))
    elif not length.fits(job.epochs):
        by_step = "give --scheduler-interval step"
        if not length.fits(steps, rounding):
            by_step += f" and {length.advise(steps)}"
        fault = f"is stepped once an epoch, {job.epochs} times in all"
        LOG.warning("%s, and %s: %s, or %s", length, fault, by_step, length.advise(job.epochs))


def check_optimizer_schedule(job: JobPlan, data: TrainingDataPlan, length: SchedulerLength | None) -> None:
    """Warn if a schedule within the optimizer, which counts the optimizer's own steps, does not fit the run."""
    if length is None or not has_known_steps(job):
        return
    steps, rounding = _count_steps(job, data, _count_step_batches(job))
    if not length.fits(steps, rounding):
        LOG.warning("%s, and this run has %d: %s", length, steps, length.advise(steps))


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
