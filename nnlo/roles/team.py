"""Teams: a worker of several ranks, a leader and its members, each of which computes a part of every batch."""

from __future__ import annotations

from collections.abc import Sequence

from torch import Tensor

from nnlo.comm.base import Transport, Waitable
from nnlo.comm.torch_group import Collectives, TorchGroup, create_torch_group
from nnlo.errors import PeerLost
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
        batch_size: The number of samples in a full batch.
    """

    def __init__(self, transport: Transport, collectives: Collectives, batch_size: int) -> None:
        self.transport = transport
        self._collectives = collectives
        self._batch_size = batch_size

    def own_rows(self, samples: int) -> slice:
        """This rank's rows of a batch: nearly equal parts, of which the leader's is the largest and never empty.

        Fewer ranks share a short batch if parts of one row, which BatchNorm refuses, would come out otherwise.
        """
        ranks = self.transport.size
        if samples < self._batch_size:
            ranks = max(1, min(ranks, samples // 2))
        ends = (-(-rank * samples // ranks) for rank in (self.transport.rank, self.transport.rank + 1))
        return slice(*(min(end, samples) for end in ends))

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
                await self.transport.kill_self(f"rank {lost.peer} of its team is lost")
            raise

    def close(self) -> None:
        """Leave the torch.distributed group, if there is one; every rank of the team calls this."""
        if isinstance(self._collectives, TorchGroup):
            self._collectives.close()


async def form_team(transport: Transport, job: Job, node: Node) -> Team | None:
    """This rank's team; None if it has none. Every rank of the job calls this, and all raise the same OptionsError."""
    if job.topology.processes == 1:
        return None
    group = await transport.split(node.worker or None)
    collectives: Collectives | None = group
    if job.team_backend != "mpi":
        collectives = await create_torch_group(transport, group, job.team_backend)
    return Team(group, collectives, job.data.batch_size) if group and collectives else None


async def form_exchange_group(transport: Transport, job: Job, node: Node) -> Transport | None:
    """The group of ranks that exchange updates; None on members of teams. Every rank of the job calls this."""
    if job.topology.processes == 1:
        return transport
    group = await transport.split(None if node.role is Role.MEMBER else 0)
    if group is not None:
        group.trace = transport.trace
    return group
