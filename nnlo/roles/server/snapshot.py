"""Saves and restores checkpoints on a master: all workers send their states and wait, so that these fit together.

Updates that are under way are applied as usual. Each answer then asks for the worker's state: the worker processes the
answer, sends its state and waits. Once all workers wait, their states are consistent with the centre weights and with
the batches dealt.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from nnlo.errors import PeerLost
from nnlo.roles.blob_channel import BlobChannel
from nnlo.roles.context import RankContext
from nnlo.training.checkpoint.contents import Restored
from nnlo.training.checkpoint.serialize import Tree, serialize
from nnlo.training.seeds import random_state, set_random_state

if TYPE_CHECKING:
    from nnlo.roles.server.master import Master


class SnapshotBarrier:
    """`quiet`: the workers that send their state and wait.

    `owed`: after a restart, the workers that were still to get centre weights when the checkpoint was saved.
    """

    def __init__(self, master: Master, setup: RankContext) -> None:
        self._master, self._setup = master, setup
        self._numbers = {peer: number for number, peer in enumerate(master.links, 1)}
        peers = master.links if setup.keeps else ()
        self._parcels = {peer: BlobChannel(master.transport, peer, master.losses) for peer in peers}
        self.quiet: set[int] = set()
        self.owed: set[int] = set()
        self._kept: set[int] = set()
        self.signalled = False
        if master.job.checkpoints.checkpoint and master.job.replay.replay is None:
            master.milestones.leaves = self.told_to_leave

    @property
    def under_way(self) -> bool:
        return self._master.answers.saving

    @property
    def _over(self) -> bool:
        """Whether training ends here."""
        return self._master.stopping or self._master.finished or self._master.owner.stop_at_once

    def told_to_leave(self) -> bool:
        return self.signalled or self._setup.signals.caught is not None

    def consider(self) -> None:
        """Called after each step: if a checkpoint is due, begin it by asking all workers for their states."""
        master = self._master
        leaves = self.told_to_leave()
        if self.under_way or master.failure:
            return
        if master.turns.saves(master.checkpoints.due(self._over, leaves)):
            self.signalled = leaves
            master.answers.saving = True

    async def complete(self) -> None:
        """Once all workers wait, save the checkpoint and let them go on."""
        master = self._master
        if not (self.under_way and master.links) or master.pending or self.quiet != set(master.links):
            return
        if master.failure:
            await self.drop()
            return
        leaves = self.signalled and not self._over
        await master.checkpoints.begin(master.clock, master.stepper.version, self._over, leaves)
        await master.checkpoints.collect([(self._numbers[peer], self._parcels[peer]) for peer in master.links])
        master.checkpoints.close(self.state_dict(), leaves)
        if leaves:
            await master.checkpoints.written()
            master.preempt(self._setup.signals.caught or "a signal", master.checkpoints.last)
        master.stopping |= master.owner.stop_at_once
        self.end()

    async def drop(self) -> None:
        """The job has failed: receive the states, so that no worker is stuck sending its own, and discard them."""
        for peer in self._master.links:
            with suppress(PeerLost):
                await self._parcels[peer].receive(lambda piece: None)
        self.end()

    def end(self) -> None:
        """End the checkpoint: queue the answers to the workers that wait."""
        master = self._master
        master.answers.saving = False
        for peer in self.quiet:
            master.answers.shown(peer)
        self.quiet.clear()

    def state_dict(self) -> Tree:
        master = self._master
        return {
            "stepper": master.stepper.state_dict(self._numbers),
            "clock": master.clock,
            "batches": master.batches,
            "marks": master.milestones.marks.state_dict(),
            "dealer": master.dealer.state_dict(),
            "owed": [self._numbers[peer] for peer in master.answers.owed],
            "recorder": master.recorder.state_dict(),
            "judge": master.judge.state_dict(),
            "seconds": master.seconds(),
            "random": random_state(),
        }

    def load_state_dict(self, restored: Restored) -> None:
        """Restore the master's state from a checkpoint.

        If the number of workers is unchanged, those whose state was saved go on with their batches; all other batches
        are dealt again.
        """
        master, tree = self._master, restored.master
        same = tree["dealer"]["workers"] == len(self._numbers)
        kept = {n: peer for peer, n in self._numbers.items() if same and restored.worker(n) is not None}
        self._kept, self.owed = set(kept.values()), {kept[number] for number in tree["owed"] if number in kept}
        master.clock, master.batches = tree["clock"], tree["batches"]
        master.stepper.load_state_dict(tree["stepper"], kept)
        master.milestones.marks.load_state_dict(tree["marks"])
        if master.dealer.load_state_dict(tree["dealer"], kept, master.milestones.marks.epochs_closed):
            master.clock = master.dealer.epoch * self._setup.intake.samples
        else:
            master.recorder.load_state_dict(tree["recorder"])
        master.judge.load_state_dict(tree["judge"])
        master.milestones.snapshot.take(master.stepper.centre.arena)
        set_random_state(tree["random"])

    async def hand_out(self, restored: Restored) -> None:
        """Send the workers their saved states, and the ranges of batches that they still have to compute."""
        master = self._master
        names, state = master.algorithm.alike, restored.master["stepper"]["algorithm"]
        alike, moves = {name: state[name] for name in names if name in state}, master.stepper.moves is not None
        for peer, number in self._numbers.items():
            own = restored.worker(number)
            ranges = [[one.epoch, one.first, one.count] for one in master.dealer.granted[peer]]
            told = {"own": own is not None, "ranges": ranges, "alike": alike, "moves": moves and peer in self._kept}
            await self._parcels[peer].send(serialize(told))
            if own is not None:
                await self._parcels[peer].send(own)
