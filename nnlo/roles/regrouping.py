"""How a worker of a collective recovers from the loss of another: it stops, then continues with those that are left.

The current round is given up, and its batches are dealt again. But if one of the workers has completed the round, for
which it needed the updates of all others, these adopt its state instead. Once all workers have stopped, rank 0 tells
them how to continue.

Each worker keeps its own state as it is, so momentum counts a batch twice if its gradient is computed again. The state
of codecs and the residuals of error feedback are reset.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from nnlo.comm.messages import Kind
from nnlo.data.scheduler import BatchSpan
from nnlo.roles.kept import algorithm_state_dict, split_replicated
from nnlo.roles.peer_state import same, take_over
from nnlo.training.checkpoint.parcel import deserialize, serialize

if TYPE_CHECKING:
    from nnlo.roles.peers.worker import PeerWorker


WEIGHTS = ("vector", "buffers", "counters")


class Recovery:
    def __init__(self, rounds: PeerWorker) -> None:
        self._rounds, self._parcels = rounds, rounds.parcels

    async def leave(self) -> None:
        """Tell rank 0 that this worker is done."""
        await self._parcels.send(b"", Kind.BYE)

    async def run(self) -> bool:
        """Stop, then continue as rank 0 says; returns False if the run is over. Raises PeerLost after another loss."""
        if self._rounds.under_way:
            self._rounds.refused()
        await self._parcels.send(serialize(self._position()), Kind.STOPPED)
        while (told := deserialize(await self._parcels.receive_all(), "rank 0"))["shows"]:
            await self._parcels.send(serialize(self._state()))
        if told["peers"]:
            await self._go_on(told)
        return bool(told["peers"])

    def _position(self) -> dict[str, Any]:
        """How many rounds this worker has completed and reported, and what is left of the epoch."""
        rounds = self._rounds
        left = [] if rounds.shares.apart else rounds.shares.left(rounds.epoch)
        return {"rounds": rounds.rounds, "reported": rounds.reports.last, "epoch": rounds.epoch, "left": left}

    def _state(self) -> dict[str, Any]:
        """The state that is the same on all workers that have completed as many rounds."""
        rounds, algorithm = self._rounds, self._rounds.job.algorithm
        rounds.computing.flat.gather(rounds.up.counters)
        _, alike = split_replicated(algorithm_state_dict(algorithm, rounds.state, rounds.update), algorithm.alike)
        return {
            "alike": {**same(rounds), "algorithm": alike},
            "vector": rounds.shown,
            "buffers": rounds.computing.kept if rounds.under_way else rounds.up.buffers,
            "counters": rounds.up.counters,
            "told": [one.record for one in rounds.told],
            "flags": rounds.flags,
            "figures": rounds.figures,
        }

    async def _go_on(self, told: Mapping[str, Any]) -> None:
        """Continue with the workers `peers` after round number `rounds`, both as told by rank 0."""
        rounds = self._rounds
        rounds.reducing.close()
        workers = await rounds.workers.regroup(tuple(told["peers"]))
        if rounds.under_way:
            rounds.computing.restore_buffers()
        if rounds.rounds < told["rounds"]:
            self._catch_up(told)
        rounds.under_way = False
        rounds.form(workers)
        if rounds.job.algorithm.sends_gradient:
            rounds.reducing.scale(rounds.factor)
        rounds.shares.begin(told["dealt"])
        if not rounds.shares.apart:
            await rounds.computing.deal_again([BatchSpan(*one) for one in told["dealt"][workers.rank]])
        rounds.reports.open()
        rounds.regrouped()

    def _catch_up(self, told: Mapping[str, Any]) -> None:
        """Adopt the state of a worker that has completed a round more, or the first weights if there are none yet."""
        rounds, state = self._rounds, told["state"]
        rounds.catch_up({name: state[name] for name in WEIGHTS})
        if state["alike"]:
            take_over(rounds, state["alike"])
        rounds.hopeless = rounds.bad_in_a_row >= rounds.job.max_bad_updates
        rounds.rounds, rounds.epoch = told["rounds"], told["epoch"]
