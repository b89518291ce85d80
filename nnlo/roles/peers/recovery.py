"""How a worker of a collective recovers from the loss of another: it stops, then continues with those that are left.

The current round is given up, and its batches are dealt again. But if one of the workers has completed the round, for
which it needed the updates of all others, these adopt its state instead. Once all workers have stopped, rank 0 tells
them how to continue.

Each worker keeps its own state as it is, so momentum counts a batch twice if its gradient is computed again. The state
of codecs and the residuals of error feedback are reset.

Saves the state of a worker of a collective for a checkpoint, and restores it.

What is the same on all workers is sent to rank 0 only by the first of them, and restored on all.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from nnlo.comm.messages import Kind
from nnlo.data.scheduler import BatchSpan
from nnlo.roles.peers.stats import Ranges, in_parts
from nnlo.training.checkpoint.serialize import (
    algorithm_state_dict,
    deserialize,
    load_algorithm_state,
    serialize,
    split_replicated,
)

if TYPE_CHECKING:
    from nnlo.roles.peers.worker import PeerWorker


SAME = ("clock", "batches", "version", "bad_in_a_row", "factor")


class PeerState:
    """Everything that a worker's next round depends on, except for the weights and buffers that rank 0 has."""

    def __init__(self, rounds: PeerWorker) -> None:
        self._rounds, self._parcels = rounds, rounds.parcels

    async def show(self) -> None:
        """Send the state to rank 0."""
        await self._parcels.send(serialize(await self.state_dict()))

    async def state_dict(self) -> dict[str, Any]:
        rounds = self._rounds
        algorithm = rounds.job.algorithm
        rounds.computing.flat.gather(rounds.up.counters)
        own, alike = split_replicated(algorithm_state_dict(algorithm, rounds.state, rounds.update), algorithm.alike)
        reducing, reducing_alike = rounds.reducing.state_dict()
        return {
            "algorithm": own,
            "reducing": reducing,
            "counters": rounds.up.counters,
            "computing": await rounds.computing.state_dict(),
            "epoch": rounds.epoch,
            "ranges": [[one.epoch, one.first, one.count] for one in rounds.ranges],
            "weights": rounds.own(),
            "alike": None
            if rounds.workers.rank
            else {**same(rounds), "algorithm": alike, "reducing": reducing_alike},
        }  # fmt: skip

    async def restored(self) -> None:
        """Receive the state in a checkpoint from rank 0, and restore it."""
        rounds = self._rounds
        told = deserialize(await self._parcels.receive_all(), "the checkpoint")
        rounds.epoch = told["epoch"]
        rounds.shares.begin(told["dealt"])
        for dealt in told["dealt"][rounds.workers.rank] if told["dealt"] else ():
            rounds.computing.add(BatchSpan(*dealt))
        if told["dealt"] is None:
            rounds.deal(rounds.epoch)
        alike = told["alike"]
        take_over(rounds, alike)
        rounds.reducing.load_state_dict({}, alike["reducing"])
        if told["own"]:
            await self._load_own(deserialize(await self._parcels.receive_all(), "the checkpoint"), alike)

    async def _load_own(self, saved: dict[str, Any], alike: dict[str, Any]) -> None:
        rounds, algorithm = self._rounds, self._rounds.job.algorithm
        if saved["weights"]:
            rounds.hold(saved["weights"])
            algorithm.start(rounds.x, rounds.x, rounds.state)  # for what lies in the update's memory, and is not saved
        load_algorithm_state(rounds.state, saved["algorithm"])
        algorithm.scale(rounds.factor, rounds.state)  # again, as it may depend on what was restored
        rounds.reducing.load_state_dict(saved["reducing"], alike["reducing"])
        rounds.computing.flat.write_counters(saved["counters"])
        await rounds.computing.load_state_dict(saved["computing"])


def same(rounds: PeerWorker) -> dict[str, Any]:
    """How far the run has come: the part of a worker's state that is the same on all."""
    return {name: getattr(rounds, name) for name in SAME} | {"marks": rounds.marks.state_dict()}


def take_over(rounds: PeerWorker, alike: Mapping[str, Any]) -> None:
    """Adopt how far the run has come, with the part of the algorithm's state that is the same on all workers."""
    rounds.scale(alike["factor"])
    for name in SAME:
        setattr(rounds, name, alike[name])
    rounds.marks.load_state_dict(alike["marks"])
    load_algorithm_state(rounds.state, alike["algorithm"])


def dealt_again(
    states: Mapping[int, Mapping[str, Any]], workers: int, pools: Sequence[int]
) -> tuple[int, list[Ranges] | None]:
    """The epoch to resume, and the ranges of its batches that each of `workers` workers has to compute.

    states: the saved states by worker number. pools: the batches per epoch of all workers or, if each has a pool of its
    own, of each. If the number of workers is unchanged, each keeps its own ranges. Otherwise, what is left is divided
    equally; if each has its own pool, the epoch starts over. The ranges are None if the saved run ended with the epoch
    before, so that all batches are still to be dealt.
    """
    epoch = next(iter(states.values()))["epoch"]
    if sorted(states) == list(range(1, workers + 1)):
        dealt = [list(states[number]["ranges"]) for number in sorted(states)]
    elif len(pools) > 1:
        dealt = [[[epoch, 0, batches]] if batches else [] for batches in pools]
    else:
        dealt = in_parts(sorted(one for state in states.values() for one in state["ranges"]), workers)
    return epoch, dealt if any(dealt) else None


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
