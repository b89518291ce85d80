"""Chooses the role of each rank from the exchange plan and the topology, never from an algorithm's name."""

from __future__ import annotations

from collections.abc import Callable

from nnlo.algos import Pattern
from nnlo.comm.base import Transport
from nnlo.migrations.counted_steps import CountingMaster, ShardedCountingMaster
from nnlo.roles.compute.team_engine import TeamMember
from nnlo.roles.context import RankContext, Waiting
from nnlo.roles.coordinator.base import Coordinator, Observers
from nnlo.roles.peers.collective import CollectiveWorker
from nnlo.roles.peers.coordinator import PeerCoordinator
from nnlo.roles.peers.cycling import CyclingCollectiveWorker, CyclingManualWorker
from nnlo.roles.peers.gossip import GossipWorker
from nnlo.roles.peers.gossip_coordinator import GossipCoordinator
from nnlo.roles.peers.in_step import ClosureWorker, ManualWorker, WholeManualWorker
from nnlo.roles.peers.worker import PeerWorker, run_peer
from nnlo.roles.plan import Backend, ExchangePlan, Order, StepKind
from nnlo.roles.server.aggregator import Aggregator
from nnlo.roles.server.device_worker import DeviceStoreWorker
from nnlo.roles.server.master import Master
from nnlo.roles.server.pipelined_worker import PipelinedWorker
from nnlo.roles.server.shm_master import SharedMemoryMaster
from nnlo.roles.server.shm_worker import AsyncSharedMemoryWorker, SyncSharedMemoryWorker
from nnlo.roles.server.worker import Worker
from nnlo.roles.shards.master import ShardedMaster
from nnlo.roles.shards.server import SliceServer
from nnlo.topology import Role
from nnlo.training.plan.job_plan import JobPlan
from nnlo.validation.assistant import ValidationAssistant
from nnlo.validation.sharing import list_assistants
from nnlo.validation.worker_state import open_giver


def make_coordinator(job: JobPlan, context: RankContext, observers: Observers) -> Coordinator:
    """Build the role of rank 0; the arguments are those of `Coordinator`."""
    assert context.exchange_group is not None
    plan = context.plan
    role: Callable[..., Coordinator]
    if plan.pattern is Pattern.GOSSIP:
        role = job.kind.make_peer_coordinator or GossipCoordinator
    elif plan.pattern is Pattern.COLLECTIVE:
        role = job.kind.make_peer_coordinator or PeerCoordinator
    elif context.slices:
        role = ShardedCountingMaster if job.counts_batches else ShardedMaster
    elif plan.backend is Backend.MESSAGES:
        role = CountingMaster if job.counts_batches else Master
    else:
        role = SharedMemoryMaster
    return role(context.exchange_group, job, context, observers)


async def run_role(transport: Transport, job: JobPlan, context: RankContext) -> float | None:
    """Run the role of a rank other than 0 until training ends. `transport` is the group of all ranks.

    Returns:
        The seconds that a worker has waited for its parameter server; None for other roles.
    """
    group = context.exchange_group
    assistant = None
    if group is not None and group.id in list_assistants(group, job, context):
        assistant = ValidationAssistant(group, job, context)
        context = context.add(assistant=Waiting(assistant.wait))
    giver = None if group is None else open_giver(group, job, context)
    if giver:
        context = context.add(offer_state=giver.offer_if_needed)
    waited = await _run_training(transport, job, context)
    if giver:
        await giver.serve_until_dismissed(context.idle_wait)
    if assistant:
        await assistant.serve_until_dismissed()
    return waited


async def _run_training(transport: Transport, job: JobPlan, context: RankContext) -> float | None:
    group = context.exchange_group
    plan = context.plan
    if group is None:
        await TeamMember(transport, job, context).run()
    elif job.topology.nodes[transport.rank].role is Role.AGGREGATOR:
        await Aggregator(group, job, context).run()
    elif job.topology.nodes[transport.rank].role is Role.SERVER:
        await SliceServer(group, job, context).run()
    elif plan.pattern is Pattern.SERVER:
        worker = _server_worker_class(context)(group, job, context)
        await worker.run()
        return worker.reply_wait
    else:
        await run_peer(job.kind.make_peer_worker or _peer_worker_class(job, plan), group, job, context)
    return None


def _peer_worker_class(job: JobPlan, plan: ExchangePlan) -> type[PeerWorker]:
    if job.config.data.cycle_data:
        return CyclingManualWorker if plan.averages_in_step else CyclingCollectiveWorker
    if job.whole_reason and plan.step is StepKind.MANUAL:
        return WholeManualWorker
    if plan.averages_in_step:
        return ManualWorker if plan.step is StepKind.MANUAL else ClosureWorker
    return GossipWorker if plan.pattern is Pattern.GOSSIP else CollectiveWorker


def _server_worker_class(context: RankContext) -> type[Worker]:
    plan = context.plan
    if plan.backend is Backend.MESSAGES:
        return PipelinedWorker if plan.order is Order.PIPELINED else Worker
    if context.device.type != "cpu":
        return DeviceStoreWorker
    return SyncSharedMemoryWorker if plan.is_synchronous else AsyncSharedMemoryWorker
