"""Chooses the role of each rank from the exchange plan and the topology, never from an algorithm's name."""

from __future__ import annotations

from collections.abc import Callable

from nnlo.algos import Pattern
from nnlo.comm.base import CollectiveTransport, Transport
from nnlo.migrations.counted_steps import CountingMaster, ShardedCountingMaster
from nnlo.roles.compute.team_engine import TeamMember
from nnlo.roles.context import RankContext
from nnlo.roles.coordinator.base import Coordinator, Observers
from nnlo.roles.peers.collective import CollectiveWorker
from nnlo.roles.peers.coordinator import PeerCoordinator
from nnlo.roles.peers.cycling import CyclingCollectiveWorker, CyclingManualWorker
from nnlo.roles.peers.gossip import GossipWorker
from nnlo.roles.peers.gossip_coordinator import GossipCoordinator
from nnlo.roles.peers.in_step import ClosureWorker, ManualWorker, WholeManualWorker
from nnlo.roles.peers.worker import PeerWorker
from nnlo.roles.plan import Backend, ExchangePlan, StepKind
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
        context = context.add(idle_wait=assistant.wait)
    giver = None if group is None else open_giver(group, job, context)
    if giver:
        context = context.add(offer_state=giver.offer_if_needed)
    role = await _make_role(transport, job, context)
    await role.run()
    waited = role.reply_wait if isinstance(role, Worker) else None
    del role  # its memory is free while this rank still serves rank 0
    if giver:
        await giver.serve_until_dismissed(context.idle_wait)
    if assistant:
        await assistant.serve_until_dismissed()
    return waited


async def _make_role(
    transport: Transport, job: JobPlan, context: RankContext
) -> TeamMember | Aggregator | SliceServer | Worker | PeerWorker:
    group = context.exchange_group
    plan = context.plan
    if group is None:
        return TeamMember(transport, job, context)
    if job.topology.nodes[transport.rank].role is Role.AGGREGATOR:
        return Aggregator(group, job, context)
    if job.topology.nodes[transport.rank].role is Role.SERVER:
        return SliceServer(group, job, context)
    if plan.pattern is Pattern.SERVER:
        return _server_worker_class(context)(group, job, context)
    workers = await group.split(0)
    assert isinstance(workers, CollectiveTransport)
    if plan.bucket_bytes and plan.has_slow_sums(workers.has_shared_memory):
        workers.add_duplicate()  # for the buckets
        workers.add_duplicate()  # for their means, if they travel as 16 bits
    make_worker = job.kind.make_peer_worker or _peer_worker_class(job, plan)
    return make_worker(group, workers, job, context)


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
        return PipelinedWorker if plan.is_pipelined else Worker
    if context.device.type != "cpu":
        return DeviceStoreWorker
    return SyncSharedMemoryWorker if plan.is_synchronous else AsyncSharedMemoryWorker
