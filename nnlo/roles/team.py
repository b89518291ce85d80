"""Teams: the ranks of one worker, a lead and members, each of which computes a part of every batch."""

from __future__ import annotations

from collections.abc import Sequence

from torch import Tensor

from nnlo.comm.base import Transport, Waitable
from nnlo.comm.torch_group import Collectives, TorchGroup, meet
from nnlo.errors import PeerLost
from nnlo.topology import Node, Role
from nnlo.training.job import Job

LEAD = 0


class Team:
    """Broadcasts and sums among the ranks of `transport`, by `collectives`; a full batch has `batch` samples."""

    def __init__(self, transport: Transport, collectives: Collectives, batch: int) -> None:
        self.transport, self._collectives, self._batch = transport, collectives, batch

    @property
    def leads(self) -> bool:
        """Whether this rank is the lead."""
        return self.transport.rank == LEAD

    def part(self, samples: int) -> slice:
        """This rank's rows of a batch: nearly equal parts, of which the lead's is the largest and never empty.

        Fewer ranks share a short batch if parts of one row, which BatchNorm refuses, would come out otherwise.
        """
        ranks = self.transport.size
        if samples < self._batch:
            ranks = max(1, min(ranks, samples // 2))
        ends = (-(-place * samples // ranks) for place in (self.transport.rank, self.transport.rank + 1))
        return slice(*(min(end, samples) for end in ends))

    async def share(self, memories: Sequence[Tensor]) -> None:
        """Broadcast the lead's memories to the whole team."""
        await self._all([self._collectives.broadcast(memory, LEAD) for memory in memories])

    async def add_up(self, memories: Sequence[Tensor]) -> None:
        """Replace each memory by its sum over the team."""
        await self._all([self._collectives.allreduce(memory) for memory in memories])

    async def _all(self, sources: Sequence[Waitable]) -> None:
        """Wait for all sources. Raises PeerLost on members.

        A lead that has lost a member ends its own process instead, so that other ranks see the whole worker as lost.
        """
        try:
            while under_way := [source for source in sources if not source.ready]:
                await self.transport.wait(under_way)
        except PeerLost as lost:
            if self.leads:
                await self.transport.perish(f"rank {lost.peer} of its team is lost")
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
        collectives = await meet(transport, group, job.team_backend)
    return Team(group, collectives, job.data.batch_size) if group and collectives else None


async def form_crew(transport: Transport, job: Job, node: Node) -> Transport | None:
    """The group of ranks that exchange updates; None on members of teams. Every rank of the job calls this."""
    if job.topology.processes == 1:
        return transport
    crew = await transport.split(None if node.role is Role.MEMBER else 0)
    if crew is not None:
        crew.trace = transport.trace
    return crew
