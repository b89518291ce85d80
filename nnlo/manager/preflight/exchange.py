"""Plans what the ranks exchange, from the algorithm, the workers' devices and the kind of step."""

from __future__ import annotations

import socket
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from nnlo.algos import Pattern
from nnlo.combinations import GPU
from nnlo.comm.agreement import all_gather_object, raise_on_all, run_on_all
from nnlo.comm.base import Transport
from nnlo.errors import OptionsError
from nnlo.manager.facts import check_facts
from nnlo.manager.setup.loss_rule import pauses_for_gathers
from nnlo.manager.setup.step_kinds import list_fixes_for_pausing, shares_weights
from nnlo.observer import Feature, Observer
from nnlo.roles.plan import ExchangePlan, StepKind
from nnlo.training.config.devices import CPU
from nnlo.training.plan.job_plan import JobPlan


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


def show_obstacles(observer: Observer, job: JobPlan, plan: ExchangePlan) -> None:
    """Show the observer what the user has to change before this job can use each `Feature`."""
    observer.see_obstacles(Feature.GATHER, list_fixes_for_pausing(plan))
    if plan.step is StepKind.MANUAL:
        observer.see_obstacles(Feature.MICRO_BATCH, ["let the step return its loss instead of calling optimizers"])
    if job.config.sample_sizes is not None:
        observer.see_obstacles(Feature.COLLATE_WHOLE, ["drop sample_sizes"])
