"""Rank 0's part when a worker of a collective is lost: it has the others continue together (see `regrouping`).

Each of them stops and reports how many rounds it has completed. These numbers differ by at most one, and rank 0 has
counted no round that one of the workers has not completed.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any

from nnlo.comm.base import Waitable
from nnlo.comm.messages import Kind
from nnlo.errors import PeerLost, ProtocolError, TrainingError
from nnlo.roles.blob_channel import BlobChannel
from nnlo.roles.peers.stats import in_parts
from nnlo.training.checkpoint.serialize import deserialize, serialize

if TYPE_CHECKING:
    from nnlo.roles.peers.coordinator import PeerCoordinator

State = dict[str, Any]


class Membership:
    """`present`: the workers that are neither lost nor done; `stopped`: the progress of those that have stopped."""

    def __init__(self, chair: PeerCoordinator) -> None:
        self._chair = chair
        self.parcels = {peer: BlobChannel(chair.transport, peer, chair.losses) for peer in chair.workers}
        self.present = list(chair.workers)
        self.stopped: dict[int, State] = {}

    async def begin(self) -> None:
        """Send the initial weights to the first worker, which broadcasts them."""
        with suppress(PeerLost):
            await self.parcels[self._chair.workers[0]].send(serialize(self._chair.weights))

    def sources(self) -> list[Waitable]:
        """Sources that become ready when a worker has sent something or is lost."""
        return [self.parcels[peer].listen() for peer in self.present if peer not in self.stopped]

    async def hear(self) -> None:
        """Process what workers have sent; once all that are left have stopped, have them continue."""
        for peer in list(self.present):
            if peer not in self.stopped and self.parcels[peer].listen().ready:
                await self.shows(peer)
        if self.stopped and len(self.stopped) == len(self.present):
            await self._settle()

    async def shows(self, peer: int) -> bool:
        """Whether a worker's next message is its state, which the caller has to receive; others are processed here."""
        if peer in self.stopped or peer not in self.present:
            return False
        parcels = self.parcels[peer]
        try:
            kind = await parcels.begins()
            if kind is Kind.STATE:
                return True
            said = await parcels.receive_all()
        except PeerLost as lost:
            self.lose(peer, lost)
            return False
        if kind is Kind.STOPPED:
            self.stopped[peer] = deserialize(said, f"rank {peer}")
        elif kind is Kind.BYE:
            self.present.remove(peer)
        else:
            raise ProtocolError(f"rank 0 got {kind.name} from rank {peer}")
        return False

    async def pass_over(self, peer: int) -> None:
        """Receive a worker's state and discard it, since those of others are missing."""
        with suppress(PeerLost):
            await self.parcels[peer].receive(lambda piece: None)

    def lose(self, peer: int, lost: PeerLost) -> None:
        """Remove a worker that is lost. Unless training is over anyway, the loss is recorded and may end the job."""
        chair = self._chair
        self.present.remove(peer)
        self.stopped.pop(peer, None)
        if chair.over:
            return
        why = chair.losses.note([peer], lost, len(self.present), chair.clock)
        if not self.present:
            why = why or "every worker is lost"
        if why:
            chair.failure, chair.over = TrainingError(why), True

    async def _settle(self) -> None:
        """All workers have stopped: have them continue from where the furthest of them is."""
        chair, state = self._chair, None
        while not chair.over:
            furthest = max(self.stopped.values(), key=lambda one: int(one["rounds"]))
            reported = (one["reported"] for one in self.stopped.values())  # reports may still be on their way
            await chair.catch_up(max(furthest["rounds"] - 1, *reported))
            try:
                state = await self._state(furthest["rounds"])
                await chair.be_at(furthest, state)
                break
            except PeerLost as lost:
                self.lose(lost.peer, lost)
        if chair.over:
            for peer in self.stopped:
                await self.parcels[peer].send(serialize({"shows": False, "peers": []}))
        else:
            await self._go_on(furthest, state)
        self.stopped.clear()

    async def _state(self, furthest: int) -> State | None:
        """The state of a worker that has completed `furthest` rounds; None if nobody needs it. Raises PeerLost."""
        chair = self._chair
        if (
            furthest >= chair.rounds
            and chair.knows(furthest)
            and all(one["rounds"] == furthest for one in self.stopped.values())
        ):
            return None
        if furthest < chair.rounds:  # no worker has its initial weights yet
            return {**chair.weights, "alike": None}
        peer = next(peer for peer, one in self.stopped.items() if one["rounds"] == furthest)
        return await self.state_of(peer)

    async def state_of(self, peer: int) -> State:
        """The state of a worker that has stopped (see `regrouping`). Raises PeerLost."""
        await self.parcels[peer].send(serialize({"shows": True}))
        state: State = deserialize(await self.parcels[peer].receive_all(), f"rank {peer}")
        return state

    async def _go_on(self, furthest: State, state: State | None) -> None:
        """Tell the workers who is left, from which round to continue, and with which batches."""
        chair, peers, rounds = self._chair, list(self.present), self._chair.rounds
        told = {"shows": False, "peers": peers, "rounds": rounds, "epoch": furthest["epoch"]}
        told["dealt"] = None if chair.apart else in_parts(furthest["left"], len(peers))
        for peer in peers:
            behind = self.stopped[peer]["rounds"] < rounds
            await self.parcels[peer].send(serialize({**told, "state": state if behind else None}))
        chair.gather(peers)
