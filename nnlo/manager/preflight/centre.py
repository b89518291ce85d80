"""Decides where the centre weights lie, and allocates them if several roles share them."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

import torch

from nnlo.algos import Pattern
from nnlo.comm.base import CollectiveTransport, Transport
from nnlo.comm.virtual.local import LocalTransport
from nnlo.manager.preflight.exchange import WorkerPlaces
from nnlo.optim.flat_optimizer import can_share_state, state_bytes
from nnlo.roles.common_weights import CommonStepper, CommonWeights
from nnlo.roles.context import RankContext
from nnlo.roles.plan import Backend, ExchangePlan
from nnlo.roles.server.wire import WireFormat
from nnlo.roles.shared_store import DeviceStoreMemory, SharedStoreMemory, StepBarrier
from nnlo.tensors.flat import Arena, align_up
from nnlo.training.plan.job_plan import JobPlan


async def place_centre(transport: Transport, job: JobPlan, context: RankContext, workers: WorkerPlaces) -> RankContext:
    """Decide whether roles share the centre weights: within a process, on a device, or in shared memory."""
    if context.plan.pattern is Pattern.COLLECTIVE and not job.kind.is_loop:
        stepper = await transport.create_in_process(CommonStepper)
        weights = None
        # In one process, the end of `CommonWeights.hold` would not wake the worker.
        if not (workers.use_devices or transport.is_one_process):
            weights = await transport.create_in_process(partial(CommonWeights, transport, context.layout))
        return context.add(common_weights=weights, common_stepper=stepper)
    if job.topology.servers > 1:
        return context
    return await (_share_on_device if workers.use_devices else _share_in_memory)(context, job)


def _can_use_shared_store(group: Transport, job: JobPlan, plan: ExchangePlan) -> bool:
    """Whether workers may apply their updates themselves; aggregators, records and replays need messages."""
    is_ordered = job.config.replay.record is not None or job.config.replay.replay is not None
    return (
        plan.allows_shared_store
        and group.prefers_shared_store
        and group.has_shared_memory
        and job.topology.masters == 1
        and not is_ordered
    )


async def _share_on_device(context: RankContext, job: JobPlan) -> RankContext:
    """Put the centre weights on the device, if one process has the device to itself."""
    group = context.exchange_group
    plan = context.plan
    if not isinstance(group, LocalTransport) or group.size > 2 or plan.is_synchronous:
        return context
    if not _can_use_shared_store(group, job, plan):
        return context
    sums = len(job.sum_names)
    nbytes = Arena.nbytes(context.layout, sums) if group.rank == 0 else 0
    weights = torch.zeros(nbytes, dtype=torch.uint8, device=context.device)
    shared = await group.share(DeviceStoreMemory(weights, sums, group.peers[1]))
    context.optimized.missing = await group.share(context.optimized.missing)
    return context.add(shared=shared, plan=plan if plan.is_in_place else replace(plan, backend=Backend.SHARED_MEMORY))


async def _share_in_memory(context: RankContext, job: JobPlan) -> RankContext:
    """Put the centre weights in shared memory, if the job needs that or gains by it."""
    group = context.exchange_group
    plan = context.plan
    layout = context.layout
    gains = job.scheduler_interval != "step"  # else the master has to see every step anyway
    if group is None or not (plan.is_in_place or (gains and _can_use_shared_store(group, job, plan))):
        return context
    optimizer_bytes = 0
    if not plan.is_in_place:
        plan = replace(plan, backend=Backend.SHARED_MEMORY)
        if job.optimizer is not None:
            vector = torch.empty(layout.numel, dtype=layout.dtype, device="cpu")
            optimizer = job.optimizer.build(vector, context.optimized)
            may_gain_momentum = job.scheduler is not None and optimizer.optimizer.param_groups[0].get("momentum") == 0
            if may_gain_momentum or not can_share_state(optimizer):
                return context
            if job.server.optimizes_on_master:
                optimizer.outline_state()
                optimizer_bytes = state_bytes(optimizer)
        accumulators = job.server.accumulators(torch.empty(layout.numel, dtype=layout.dtype, device="meta"))
        optimizer_bytes += sum(align_up(value.nbytes) for value in accumulators.values())
    sums = len(job.sum_names)
    workers = group.peers[1:]
    store_bytes = SharedStoreMemory.header_bytes(sums) + optimizer_bytes + Arena.nbytes(layout, sums)
    slot_bytes = barrier_bytes = 0
    if plan.is_synchronous:
        slot_bytes = WireFormat.for_worker(job, plan, layout).update_bytes
        barrier_bytes = StepBarrier.nbytes(len(workers), slot_bytes)
    assert isinstance(group, CollectiveTransport)
    memory = await group.alloc_shared(store_bytes + barrier_bytes)
    shared = SharedStoreMemory(memory[:store_bytes], sums, optimizer_bytes, group.mutex(memory), group.id)
    barrier = StepBarrier(shared, memory[store_bytes:], workers, slot_bytes) if plan.is_synchronous else None
    return context.add(shared=shared, barrier=barrier, plan=plan)
