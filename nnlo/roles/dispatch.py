"""The roles that run an algorithm, chosen by the exchange pattern that it declares, never by its name."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import NamedTuple, TypeAlias

from nnlo.algos import Pattern
from nnlo.comm.base import Transport
from nnlo.roles.context import RankContext
from nnlo.roles.coordinator.validation import StopRequest
from nnlo.roles.peers.collective import CollectiveWorker, Peer
from nnlo.roles.peers.coordinator import PeerCoordinator
from nnlo.roles.peers.gossip import GossipWorker
from nnlo.roles.peers.gossip_coordinator import GossipCoordinator
from nnlo.roles.server.master import Master
from nnlo.roles.server.pipelined_worker import PipelinedWorker
from nnlo.roles.server.shm_master import SharedMemoryMaster
from nnlo.roles.server.shm_worker import AsyncSharedMemoryWorker, MeetingWorker, SyncSharedMemoryWorker
from nnlo.roles.server.worker import Worker
from nnlo.training.callbacks import Callbacks
from nnlo.training.history import History
from nnlo.training.job import Job

AtRankZero: TypeAlias = Master | PeerCoordinator


class Roles(NamedTuple):
    """The role of rank 0, and that of the workers."""

    rank_zero: Callable[[Transport, Job, RankContext, Callbacks, StopRequest, History], AtRankZero]
    other: Callable[[Transport, Job, RankContext], Worker | Peer]


def master_of(
    transport: Transport, job: Job, setup: RankContext, callbacks: Callbacks, owner: StopRequest, history: History
) -> Master:
    kind = SharedMemoryMaster if setup.centre else Master
    return kind(transport, job, setup, callbacks, owner, history)


def worker_of(transport: Transport, job: Job, setup: RankContext) -> Worker:
    if setup.centre is None:
        return (PipelinedWorker if job.server.pipelined else Worker)(transport, job, setup)
    if setup.centre.gathering:
        return SyncSharedMemoryWorker(transport, job, setup)
    return (MeetingWorker if job.server.meets else AsyncSharedMemoryWorker)(transport, job, setup)


ROLES: dict[Pattern, Roles] = {
    Pattern.SERVER: Roles(master_of, worker_of),
    Pattern.COLLECTIVE: Roles(PeerCoordinator, partial(Peer, CollectiveWorker)),
    Pattern.GOSSIP: Roles(GossipCoordinator, partial(Peer, GossipWorker)),
}
