"""Forms teams: workers of several ranks, a leader and its members. `compute/team_engine.py` says how they train."""

from __future__ import annotations

import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import NamedTuple

import torch

from nnlo.comm.agreement import all_gather_object, raise_on_all
from nnlo.comm.base import CollectiveTransport, Transport
from nnlo.comm.torch_group import TorchGroup, create_torch_group, find_obstacle
from nnlo.comm.unasked_group import TEAMS_ADVICE
from nnlo.data.datasets.wrappers import fork_templates
from nnlo.errors import OptionsError, PeerLost
from nnlo.tensors.placement import HOST
from nnlo.topology import Node, Role
from nnlo.training.plan.job_plan import JobPlan

LEADER = 0


class Team(NamedTuple):
    """The ranks of one worker, and their group in torch.distributed if `--team-backend` asks for one."""

    ranks: CollectiveTransport
    torch_group: TorchGroup | None

    @asynccontextmanager
    async def end_on_loss(self) -> AsyncIterator[None]:
        """End the leader's process if a member is lost, so that the other ranks see the whole worker as lost."""
        try:
            yield
        except PeerLost as lost:
            await self.ranks.kill_self(f"rank {self.ranks.rank_in_job(lost.peer)} of its team is lost")
            raise

    def close(self) -> None:
        """Leave the torch.distributed group, if there is one; every rank of the team calls this."""
        if self.torch_group:
            self.torch_group.close()


async def form_team(transport: Transport, job: JobPlan, node: Node, device: torch.device) -> Team | None:
    """This rank's team; None if it has none. Every rank of the job calls this, and all raise the same OptionsError."""
    if job.topology.processes == 1:
        return None
    group = await transport.split(node.worker or None)
    assert isinstance(group, CollectiveTransport | None)
    uses_torch = job.config.ranks.team_backend != "mpi"
    torch_group = await _form_torch_group(transport, group, job, device) if uses_torch else None
    return None if group is None else Team(group, torch_group)


async def _form_torch_group(
    transport: Transport, group: Transport | None, job: JobPlan, device: torch.device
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
        if group:
            fork_templates(job.data, job.val_data)
        try:
            return await create_torch_group(transport, group, backend, device, timeout, warning=warning)
        except OptionsError as error:
            obstacle = str(error)
    await raise_on_all(transport, OptionsError(f"--team-backend {backend}: {obstacle}: use --team-backend mpi"))
    return None


async def form_exchange_group(transport: Transport, job: JobPlan, node: Node) -> Transport | None:
    """The group of ranks that exchange updates; None on members of teams. Every rank of the job calls this."""
    if job.topology.processes == 1:
        return transport
    group = await transport.split(None if node.role is Role.MEMBER else 0)
    if group is not None:
        group.trace = transport.trace
    return group
