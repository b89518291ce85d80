"""Rank 0's part in saving and restoring checkpoints when workers exchange among themselves."""

from __future__ import annotations

from typing import TYPE_CHECKING

from nnlo.algos import Pattern
from nnlo.roles.blob_channel import BlobChannel
from nnlo.roles.context import RankContext
from nnlo.roles.coordinator.checkpointer import preempted
from nnlo.roles.peer_state import dealt_again
from nnlo.training.checkpoint.contents import Restored, worker_file
from nnlo.training.checkpoint.parcel import Tree, deserialize, serialize
from nnlo.training.seeds import random_state, set_random_state

if TYPE_CHECKING:
    from nnlo.roles.chair import PeerCoordinator


class ChairState:
    """Rank 0 already has the weights (the mean, if each worker has its own); workers send the rest of their state."""

    def __init__(self, chair: PeerCoordinator, setup: RankContext) -> None:
        self._chair = chair
        self._pools = setup.intake.pools

    @property
    def _parcels(self) -> dict[int, BlobChannel]:
        """By worker number, from 1."""
        return {n: self._chair.leaving.parcels[peer] for n, peer in enumerate(self._chair.workers, 1)}

    async def save(self, signal: str | None) -> None:
        """Save a checkpoint unless a worker is lost; `signal`: what has told the job to end afterwards, if anything."""
        chair = self._chair
        showing = [peer for peer in chair.workers if await chair.leaving.shows(peer)]
        if showing == chair.workers:
            await self._save(leaves=signal is not None)
        else:
            for peer in showing:
                await chair.leaving.pass_over(peer)
        if signal:
            await chair.checkpoints.written()
            chair.failure = preempted(signal, chair.checkpoints.last)

    async def _save(self, leaves: bool) -> None:
        chair = self._chair
        await chair.checkpoints.begin(chair.clock, chair.steps, chair.over and not leaves, leaves)
        if await chair.checkpoints.collect(list(self._parcels.items()), all_of_them=True):
            chair.checkpoints.close(state_dict(chair), leaves)

    async def hand_out(self, restored: Restored) -> None:
        """Send the workers their saved states; those without one get only what is the same on all."""
        files = {number: restored.worker(number) for number in range(1, restored.master["workers"] + 1)}
        states = {n: deserialize(data, f"worker {n} of {restored.saved.folder}") for n, data in files.items() if data}
        epoch, dealt = dealt_again(states, len(self._parcels), self._pools)
        alike = {**states[1]["alike"], "clock": self._chair.clock}
        if states[1]["weights"] and len(files) != len(self._parcels):  # their own weights: start from the mean
            files, dealt = {}, None
        for number, parcels in self._parcels.items():
            own = files.get(number)
            await parcels.send(serialize({"own": own is not None, "alike": alike, "epoch": epoch, "dealt": dealt}))
            if own is not None:
                await parcels.send(own)


def state_dict(chair: PeerCoordinator) -> Tree:
    arena = chair.arena
    return {
        "vector": arena.vector,
        "buffers": arena.buffers,
        "counters": arena.counters,
        "workers": len(chair.workers),
        "clock": chair.clock,
        "batches": chair.batches,
        "steps": chair.steps,
        "marks": chair.milestones.marks.state_dict(),
        "recorder": chair.recorder.state_dict(),
        "judge": chair.judge.state_dict(),
        "seconds": chair.seconds(),
        "random": random_state(),
    }


def load(chair: PeerCoordinator, restored: Restored) -> None:
    """Restore rank 0's state, before it sends out the weights. Raises KeyError if a worker's file is missing.

    The epoch starts over if each worker has a pool of its own and the number of workers has changed.
    """
    tree, arena = restored.master, chair.arena
    missing = [n for n in range(1, tree["workers"] + 1) if worker_file(n) not in restored.saved.about["files"]]
    if missing:
        raise KeyError(worker_file(missing[0]))
    for name in ("vector", "buffers", "counters"):
        getattr(arena, name).copy_(tree[name])
    chair.clock, chair.batches, chair.steps = tree["clock"], tree["batches"], tree["steps"]
    chair.milestones.marks.load_state_dict(tree["marks"])
    if chair.apart and tree["workers"] != len(chair.workers) and chair.job.algorithm.pattern is not Pattern.GOSSIP:
        chair.clock -= chair.clock % chair.milestones.samples
    else:
        chair.recorder.load_state_dict(tree["recorder"])
    chair.judge.load_state_dict(tree["judge"])
    chair.milestones.snapshot.take(arena)
    set_random_state(tree["random"])
