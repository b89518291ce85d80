"""Teams: a worker of several ranks, a leader and its members, each of which computes a part of every batch."""

from __future__ import annotations

import socket
from collections.abc import Sequence

import torch
from torch import Tensor

from nnlo.comm.agreement import all_gather_object, raise_on_all
from nnlo.comm.base import CollectiveTransport, Transport, Waitable
from nnlo.comm.torch_group import TensorCollectives, TorchGroup, create_torch_group, find_obstacle
from nnlo.comm.unasked_group import TEAMS_ADVICE
from nnlo.errors import OptionsError, PeerLost
from nnlo.tensors.placement import HOST
from nnlo.topology import Node, Role
from nnlo.training.job import Job

LEADER = 0


class Team:
    """Broadcasts and sums among the ranks of one worker.

    If a rank is lost, members raise `PeerLost`. The leader ends its own process instead, so that other ranks see the
    whole worker as lost.

    Args:
        transport: The group of these ranks.
        collectives: What broadcasts and sums: that group, or one of torch.distributed.
    """

    def __init__(self, transport: Transport, collectives: TensorCollectives) -> None:
        self.transport = transport
        self._collectives = collectives

    async def broadcast(self, tensors: Sequence[Tensor]) -> None:
        """Replace each tensor by the leader's."""
        await self._wait_all([self._collectives.broadcast(tensor, LEADER) for tensor in tensors])

    async def all_reduce(self, tensors: Sequence[Tensor]) -> None:
        """Replace each tensor by its sum over the team."""
        await self._wait_all([self._collectives.all_reduce(tensor) for tensor in tensors])

    async def _wait_all(self, sources: Sequence[Waitable]) -> None:
        try:
            while pending := [source for source in sources if not source.ready]:
                await self.transport.wait(pending)
        except PeerLost as lost:
            if self.transport.rank == LEADER:
                await self.transport.kill_self(f"rank {self.transport.rank_in_job(lost.peer)} of its team is lost")
            raise

    def close(self) -> None:
        """Leave the torch.distributed group, if there is one; every rank of the team calls this."""
        if isinstance(self._collectives, TorchGroup):
            self._collectives.close()


async def form_team(transport: Transport, job: Job, node: Node, device: torch.device) -> Team | None:
    """This rank's team; None if it has none. Every rank of the job calls this, and all raise the same OptionsError."""
    if job.topology.processes == 1:
        return None
    group = await transport.split(node.worker or None)
    assert isinstance(group, CollectiveTransport | None)
    collectives: TensorCollectives | None = group
    if job.config.ranks.team_backend != "mpi":
        collectives = await _form_torch_group(transport, group, job, device)
    if group and collectives:
        return Team(group, collectives)
    return None


async def _form_torch_group(
    transport: Transport, group: Transport | None, job: Job, device: torch.device
) -> TorchGroup | None:
    """Create a team's group in torch.distributed. Raises OptionsError on all ranks if that is not possible.

    NCCL sums on the rank's own GPU. Ranks that compute on the CPU take the GPUs of their host in turn.
    """
    backend = job.config.ranks.team_backend
    host = socket.gethostname()
    hosts = await all_gather_object(transport, host if group else None)
    if backend == "gloo":
        device = HOST
    elif device.type != "cuda" and torch.cuda.is_available():
        device = torch.device("cuda", hosts[: transport.rank].count(host) % torch.cuda.device_count())
    obstacle = await find_obstacle(transport, backend, device if group else None)
    if obstacle is None:
        is_first_team = job.topology.nodes[transport.rank].worker == 1  # each has a group, and the job warns once
        warning = TEAMS_ADVICE.after_use if is_first_team else ""
        timeout = job.config.start_timeout
        try:
            return await create_torch_group(transport, group, backend, device, timeout, warning=warning)
        except OptionsError as error:
            obstacle = str(error)
    await raise_on_all(transport, OptionsError(f"--team-backend {backend}: {obstacle}: use --team-backend mpi"))
    return None


async def form_exchange_group(transport: Transport, job: Job, node: Node) -> Transport | None:
    """The group of ranks that exchange updates; None on members of teams. Every rank of the job calls this."""
    if job.topology.processes == 1:
        return transport
    group = await transport.split(None if node.role is Role.MEMBER else 0)
    if group is not None:
        group.trace = transport.trace
    return group
