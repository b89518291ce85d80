"""How peers go on after one of them is lost: the protocol between the others and rank 0, with both of its ends.

Each worker that notices the loss stops, and tells rank 0 how many rounds it has completed. These numbers differ by at
most one, and rank 0 has counted no round that one of the workers has not completed. The current round is given up, and
its batches are assigned again. But if one of the workers has completed the round, for which it needed the updates of
all others, these adopt its state instead. Once all workers have stopped, rank 0 tells them how to continue.

Each worker keeps its own state as it is, so momentum counts a batch twice if its gradient is computed again. The state
of codecs and the residuals of error feedback are reset.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, TypeAlias

from nnlo.comm.base import Transport, WaitFunction
from nnlo.comm.messages import Kind
from nnlo.errors import ProtocolError
from nnlo.roles.peers.partition import Spans
from nnlo.storage.blob_channel import BlobChannel, Timeout
from nnlo.storage.serialize import deserialize

#: The weights, counters and statistics that are the same on all workers that have completed as many rounds.
ReplicaState: TypeAlias = "dict[str, Any]"


class Position(NamedTuple):
    """Where a worker has stopped: the rounds that it has completed and reported, and what is left of the epoch."""

    rounds: int
    reported: int
    epoch: int
    left: Spans


class NewGroup(NamedTuple):
    """How the workers continue.

    Attributes:
        peers: The workers that are left.
        rounds: The number of rounds that count as completed.
        epoch: The epoch of the next round.
        spans: The batches of each worker; None if each has data of its own.
        state: What a worker adopts that has completed fewer rounds; None for the others.
        control: The attributes of rank 0's `Control`, which the loss may have kept from some of them.
        shares: The share of each worker in a split batch.
    """

    peers: list[int]
    rounds: int
    epoch: int
    spans: list[Spans] | None
    state: ReplicaState | None
    control: dict[str, Any]
    shares: Sequence[int]


async def await_new_group(
    channel: BlobChannel, position: Position, replica_state: Callable[[], ReplicaState], wait: WaitFunction
) -> NewGroup | None:
    """Tell rank 0 on `channel` where this worker has stopped after a loss; returns None if the run is over.

    While this waits for the instructions, rank 0 may ask for the worker's `replica_state`.
    """
    await channel.send_tree(position._asdict(), Kind.STOPPED)
    await wait([channel.listen()])
    while (message := await channel.receive_tree("rank 0"))["fetch"]:
        await channel.send_tree(replica_state())
        await wait([channel.listen()])
    del message["fetch"]
    return NewGroup(**message) if message["peers"] else None


class Membership:
    """Rank 0's record of which workers are present, and where they have stopped. Its coroutines raise `PeerLost`.

    Attributes:
        present: The workers that are neither lost nor done.
        stopped: The positions of those among them that wait for instructions.
    """

    def __init__(self, transport: Transport, workers: Sequence[int], timeout: Timeout) -> None:
        self.channels = {peer: BlobChannel(transport, peer, timeout) for peer in workers}
        self.present = list(workers)
        self.stopped: dict[int, Position] = {}

    @property
    def running(self) -> list[int]:
        """The workers that are present and have not stopped."""
        return [peer for peer in self.present if peer not in self.stopped]

    async def receive_status(self, peer: int) -> bool:
        """Receive a worker's notice that it has stopped or is done.

        Returns:
            False if its next message is its state for a checkpoint instead, which the caller has to receive.
        """
        kind = await self.channels[peer].peek_kind()
        if kind is Kind.BLOB:
            return False
        data = await self.channels[peer].receive_all()
        if kind is Kind.STOPPED:
            self.stopped[peer] = Position(**deserialize(data, f"peer {peer}"))
        elif kind is Kind.BYE:
            self.remove(peer)
        else:
            raise ProtocolError(f"peer 0 got {kind.name} from peer {peer}")
        return True

    def remove(self, peer: int) -> None:
        self.present.remove(peer)
        self.stopped.pop(peer, None)

    async def fetch_state(self, peer: int) -> ReplicaState:
        """The state of a worker that has stopped."""
        await self.channels[peer].send_tree({"fetch": True})
        state: ReplicaState = await self.channels[peer].receive_tree(f"peer {peer}")
        return state

    async def announce(self, group: NewGroup | None) -> None:
        """Tell the stopped workers how to continue; None if the run is over.

        The first worker is told last: it then blocks until the others have been, perhaps in this very process.
        """
        receivers = group.peers if group else list(self.stopped)
        for peer in reversed(receivers):
            message: dict[str, Any] = {"fetch": False, "peers": []}
            if group:
                message |= group._asdict()
                if self.stopped[peer].rounds >= group.rounds:
                    message["state"] = None
            await self.channels[peer].send_tree(message)
        self.stopped.clear()
