"""Chooses the way of the collectives among workers: by torch.distributed on their devices, or through MPI."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace

from nnlo.algos import Pattern
from nnlo.algos.allreduce import Allreduce
from nnlo.comm.agreement import all_gather_object, raise_on_all
from nnlo.comm.base import Transport, World
from nnlo.comm.torch_group import TorchGroup, create_torch_group, default_backend, find_obstacle, has_place_in_group
from nnlo.comm.unasked_group import TEAMS_ADVICE, WORKERS_ADVICE
from nnlo.comm.virtual.world import VirtualWorld
from nnlo.data.datasets.wrappers import fork_templates
from nnlo.errors import OptionsError
from nnlo.logs import warn_once
from nnlo.roles.compute.buckets import find_bucket_obstacle
from nnlo.roles.context import RankContext
from nnlo.runtime.accelerator import has_streams
from nnlo.topology import Role
from nnlo.training.plan.job_plan import JobPlan

FLAG = "--collective-backend"


async def choose_route(world: World, transport: Transport, job: JobPlan, context: RankContext) -> RankContext:
    """Return the context with the workers' group in torch.distributed, if any, and a plan that names the route.

    Every rank of the job calls this. All raise the same OptionsError if their `--collective-backend` cannot be had.
    """
    wanted = job.config.ranks.collective_backend
    context = context.add(group_advice=None if job.config.ranks.team_backend == "mpi" else TEAMS_ADVICE)
    if context.plan.pattern is not Pattern.COLLECTIVE:
        return context
    if wanted == "mpi-native":
        transport.use_native_collectives()
    is_worker = job.topology.nodes[transport.rank].role is Role.WORKER
    kinds = set(await all_gather_object(transport, context.device.type if is_worker else None)) - {None}
    if wanted != "torch" and (kinds == {"cpu"} or job.topology.workers == 1):
        return context
    if wanted in ("mpi", "mpi-native"):
        return context.add(plan=replace(context.plan, route="through the host and MPI"))

    backend = default_backend(min(kinds))
    obstacle = _find_job_obstacle(world, transport, job, kinds, backend)
    if obstacle is None:
        context, obstacle = await _join_torch_group(transport, job, context, str(backend), is_worker)
    if obstacle is None:
        return context
    if wanted == "torch":
        await raise_on_all(transport, OptionsError(f"{FLAG} torch: {obstacle}: use {FLAG} mpi"))
    if transport.rank == 0:
        _warn_of_slower_route(world, backend, obstacle)
    return context.add(plan=replace(context.plan, route=f"through the host and MPI ({obstacle})"))


async def _join_torch_group(
    transport: Transport, job: JobPlan, context: RankContext, backend: str, is_worker: bool
) -> tuple[RankContext, str | None]:
    """Borrow the process group of a custom loop's script, or else create a group of the workers.

    Every rank calls this. Returns the context with the group and None, or the unchanged context and the obstacle.
    """
    plan = replace(context.plan, route=f"by {backend}")
    if job.kind.is_loop:
        place = (job.topology.nodes[transport.rank].worker - 1, job.topology.workers)
        if all(await all_gather_object(transport, not is_worker or has_place_in_group(*place, backend))):
            group = TorchGroup(context.device, is_borrowed=True) if is_worker else None
            return context.add(torch_group=group, plan=plan), None

    obstacle = await find_obstacle(transport, backend, context.device if is_worker else None)
    if obstacle is not None:
        return context, obstacle
    workers = await transport.split(0 if is_worker else None)
    timeout = job.config.start_timeout
    if is_worker and not job.kind.is_loop:
        fork_templates(job.data, job.val_data)
    try:
        group = await create_torch_group(
            transport, workers, backend, context.device, timeout, warning=WORKERS_ADVICE.after_use
        )
    except OptionsError as error:
        return context, str(error)
    return context.add(torch_group=group, group_advice=WORKERS_ADVICE, plan=plan), None


def _warn_of_slower_route(world: World, backend: str | None, obstacle: str) -> None:
    # Virtual ranks and the trials of a search can never have the backend, so their user has nothing to correct.
    if backend is None or isinstance(world, VirtualWorld) or world.outlives_errors:
        return
    slower = f"the workers exchange through the host and MPI, which is slower than {backend}"
    warn_once(f"{obstacle}, so {slower}: if that is meant, give {FLAG} mpi")


def describe_missing_overlap(transport: Transport, job: JobPlan, context: RankContext) -> str:
    """Say why the all-reduce does not overlap with the backward pass, for the log; empty if it does, or need not."""
    plan = context.plan
    shares_memory = transport.hosts == 1 or transport.has_shared_memory
    if not (isinstance(job.algorithm, Allreduce) and job.topology.workers > 1 and plan.has_slow_sums(shares_memory)):
        return ""
    if plan.bucket_bytes:
        cause = find_bucket_obstacle(job, plan)
    elif plan.forces_buckets or plan.sync_every > 1:  # as the user has asked
        return ""
    else:
        cause = "--compress needs them whole"
    if not (cause or plan.route.startswith("by ")):  # torch.distributed has threads of its own
        if not transport.background.can_run:
            cause = "MPI's thread level allows no second thread: set MPI4PY_RC_THREAD_LEVEL=multiple"
        elif context.device.type != "cpu" and not has_streams(context.device):
            cause = f"{context.device.type} has no streams"
    return f"gradients travel only after the backward pass, since {cause}" if cause else ""


def _find_job_obstacle(
    world: World, transport: Transport, job: JobPlan, kinds: Collection[str], backend: str | None
) -> str | None:
    """Return why this job cannot use torch.distributed, as far as is known without a message; else None.

    `kinds` are the types of the workers' devices, and `backend` is torch's backend for them, if there is any.
    """
    if len(kinds) > 1:
        return "their devices are of several types"
    if isinstance(world, VirtualWorld):
        return "all ranks are in one process"
    if world.outlives_errors:
        return "a search has to go on after a trial has failed"
    if transport.is_fault_tolerant and job.config.fault_tolerance.on_worker_loss == "continue":
        return "only MPI can continue without a lost worker"
    if job.config.ranks.team_backend != "mpi":
        return "the teams use torch.distributed"
    if backend is None:
        return f"torch.distributed has no backend for {min(kinds)}"
    return None
