"""Brings the trained state back to a script's optimizer and scheduler objects, from whichever rank holds the state."""

from __future__ import annotations

from functools import partial

from torch import Tensor, nn

from nnlo.adapter import adapter_of
from nnlo.algos import Pattern
from nnlo.checkpoint.restored import RestoredCheckpoint
from nnlo.checkpoint.scheduler_state import SchedulerState, filter_entries
from nnlo.comm.base import Transport
from nnlo.logs import DETAIL, LOG
from nnlo.manager.sharing import all_gather_tensors, can_pickle
from nnlo.roles.broadcast import broadcast_state
from nnlo.roles.context import RankContext
from nnlo.runtime.memory import discard_shared_pages
from nnlo.tensors.structure import is_dense, map_tensors
from nnlo.training.plan.job_plan import JobPlan


def _master_steps(job: JobPlan) -> bool:
    return job.algorithm.pattern is Pattern.SERVER and job.server.optimizes_on_master


def _has_slices(job: JobPlan) -> bool:
    return _master_steps(job) and job.topology.servers > 1


def log_separate_states(job: JobPlan) -> None:
    """Note in the log file which state the script's optimizer object gets, if each worker keeps its own."""
    if job.instances and job.topology.workers > 1 and not (_master_steps(job) or "optimizer" in job.algorithm.alike):
        LOG.info("each worker's optimizer has a state of its own; your optimizer gets the first worker's", extra=DETAIL)


def keep_trained_state(job: JobPlan, context: RankContext, peer: int) -> None:
    """When role `peer` has ended, keep its optimizer state on the CPU for the script's optimizer object.

    Only roles that step the optimizer do so. The role's optimizer cannot be used afterwards.
    """
    model = context.optimized
    if job.instances and model.stepper and (peer < job.topology.servers) == _master_steps(job):
        take_over = partial(_take_over, context.shared is not None and _master_steps(job))
        job.instances.trained[peer] = map_tensors(model.stepper.state_dict(), take_over)
    model.stepper = None


def _take_over(is_in_shared_store: bool, tensor: Tensor) -> Tensor:
    """The tensor on the CPU. It is copied only if it lies within other memory; that of a shared store is freed."""
    owns_memory = is_dense(tensor) and tensor.untyped_storage().nbytes() == tensor.nbytes
    taken = tensor.to("cpu", copy=not owns_memory)
    if is_in_shared_store and is_dense(tensor) and not owns_memory:
        discard_shared_pages(tensor)
    return taken


def keep_finished_state(job: JobPlan, restored: RestoredCheckpoint) -> None:
    """Keep the optimizer and scheduler state of a finished run's checkpoint, for the script's own objects."""
    if job.instances is None:
        return
    job.instances.keep_control(restored.master.controller)
    algorithm = restored.master.algorithm
    if not _master_steps(job):
        worker = restored.read_worker(min(restored.worker_numbers, default=1))
        is_replicated = "optimizer" in job.algorithm.alike
        algorithm = (worker.replicated_algorithm or algorithm) if is_replicated else worker.algorithm
    job.instances.trained[0] = algorithm["optimizer"]


async def share_trained_state(transport: Transport, job: JobPlan) -> None:
    """Send all ranks the trained optimizer state, and rank 0's learning rates and schedulers. All must call it."""
    if (instances := job.instances) is None:
        return
    gathered = await all_gather_tensors(transport, list(instances.trained))
    holders = sorted({peer for peers in gathered for peer in peers})
    if _has_slices(job):
        for peer in holders:
            instances.trained[peer] = await broadcast_state(
                transport, instances.trained.get(peer), transport.id == peer
            )
    elif holders:
        own = next(iter(instances.trained.values()), None)
        state = await broadcast_state(transport, own, transport.id == holders[0])
        instances.trained = {holders[0]: state}
    states = [filter_entries(state, can_pickle) for state in instances.scheduler_states]
    gathered = await all_gather_tensors(transport, (instances.settings, states))
    instances.settings, instances.scheduler_states = gathered[0]


def warn_of_lost_progress(job: JobPlan, model: nn.Module) -> None:
    """After Ctrl-C without a checkpoint, warn if the script has objects that a finished training would have updated."""
    if job.instances:
        has_scheduler = bool(job.instances.schedulers)
    elif adapter_of(model).has_unkept_steps(job):
        has_scheduler = False
    else:
        return
    if job.config.checkpoints.checkpoint is None:
        lost = "optimizer and the scheduler have not kept their" if has_scheduler else "optimizer has not kept its"
        LOG.warning(
            "interrupted: the %s progress in this fit: with a folder as --checkpoint, Ctrl-C saves it, and "
            "--restore auto goes on from there",
            lost,
        )


def load_trained_state(job: JobPlan) -> None:
    """Load the trained state into the script's optimizer and schedulers, once the model is back on its device."""
    if (instances := job.instances) is None:
        return
    instances.load_trained(_has_slices(job))
    schedulers = [SchedulerState(scheduler) for scheduler in instances.schedulers]
    for scheduler, state in zip(schedulers, instances.scheduler_states, strict=False):
        scheduler.load_state_dict(state)
