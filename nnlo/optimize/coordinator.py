"""The coordinator of a search, rank 0: assigns trials to idle blocks, follows them, and stops some of them early."""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict
from functools import partial
from typing import Any

from nnlo.comm.base import Task, Transport, Waitable
from nnlo.errors import PeerLost, TrainingError
from nnlo.logs import LOG
from nnlo.optimize.protocol import EpochDecision, Outcome, Verdict, Work
from nnlo.optimize.search import Search
from nnlo.optimize.trial import Parameters, Status, Trial
from nnlo.roles.blob_channel import BlobChannel
from nnlo.topology import Blocks
from nnlo.training.signals import Signals

#: Seconds between checks of the clock and of signals while no messages arrive.
LOOKS = 1.0


class Watcher:
    """Receives the events of a search and ignores them by default. keeps: whether it needs the best trial's weights."""

    keeps = True

    def ended(self, trial: Trial, weights: bytes | None) -> None:
        """A trial has ended or rests at a rung. weights: serialised, if it is the best so far and has any."""

    def changed(self) -> None:
        """Called after each round of messages, or after LOOKS seconds without any."""

    def over(self) -> None:
        """The search has ended, complete or not."""


class SearchCoordinator:
    """The main loop of the coordinator.

    free: the idle blocks. halted: how all running trials were told to end, None before that. signalled: the signal that
    ends the job, whether this rank or another one caught it.
    """

    def __init__(
        self,
        transport: Transport,
        blocks: Blocks,
        search: Search,
        watcher: Watcher | None = None,
        signals: Signals | None = None,
    ) -> None:
        self._transport, self.search, self._watcher = transport, search, watcher or Watcher()
        self._signals = signals or Signals()
        self._parcels = {
            number: BlobChannel(transport, transport.peers[blocks.head(number)])
            for number in range(1, blocks.count + 1)
        }
        self.free = list(self._parcels)
        self._works: dict[int, Work] = {}  # by block
        self._asking: Task[Parameters] | None = None
        self._asked_for = (0, 0)
        self.halted: EpochDecision | None = None
        self.signalled: str | None = None

    async def run(self) -> None:
        """Search until there is nothing left to do. Raises TrainingError if all blocks are lost."""
        while await self._give() or self._works or self._asking:
            ready = await self._transport.wait(self._sources(), self._transport.clock() + LOOKS)
            self._answered()
            for block in [block for block, parcels in self._parcels.items() if parcels.listen() in ready]:
                await self._heard(block)
            await self._looked()
            self._watcher.changed()
        if self.halted is not EpochDecision.LEAVE:
            self.search.finish()
        self._watcher.over()
        await self._dismiss()

    def _sources(self) -> list[Waitable]:
        asking = [self._asking] if self._asking is not None else []
        return [*(parcels.listen() for parcels in self._parcels.values()), *asking]

    # Messages to blocks.

    async def _give(self) -> bool:
        """Assign work to idle blocks; returns whether any block received some."""
        given = False
        while self.free and self.halted is None:
            work = self.search.next_work(self.free[0])
            self._ask()
            if work is None:
                break
            block = self.free.pop(0)
            self._works[block] = work
            given |= await self._say(block, {"work": asdict(work)})
        return given

    def _ask(self) -> None:
        """Let the searcher choose the next trial in the background, unless one is waiting for a block already."""
        if self._asking is None and self.search.wanted is not None:
            question = self.search.question()
            self._asked_for = question[0], len(question[1])
            self._asking = self._transport.offload(partial(self.search.searcher.ask, *question), "ask")

    def _answered(self) -> None:
        if self._asking is not None and self._asking.ready:
            task, self._asking = self._asking, None
            self.search.propose(*self._asked_for, task.result())

    # Messages from blocks.

    async def _heard(self, block: int) -> None:
        try:
            told = json.loads(await self._parcels[block].receive_all())
        except PeerLost as lost:
            self._lost(block, lost)
            return
        if "gone" in told:
            self._lost(block, told["gone"])
        elif "epoch" in told:
            await self._epoch(block, told)
        elif "advances" in told:
            self.search.advances(self._works[block].number)
        else:
            await self._end(block, told)

    async def _epoch(self, block: int, told: Mapping[str, Any]) -> None:
        verdict = self.search.epoch(self._works[block].number, told["epoch"], told["until"], told["figure"])
        if self.halted is None:
            await self._say(block, asdict(verdict))

    async def _end(self, block: int, told: Mapping[str, Any]) -> None:
        work, outcome = self._works.pop(block), outcome_of(told["outcome"])
        self.free.append(block)
        if outcome.status is Status.RUNNING:
            self.search.left(work.number, outcome.reason)
            self.signalled = self.signalled or outcome.reason
            return
        before = self.search.best
        trial = self.search.end(work.number, outcome)
        wanted = self._watcher.keeps and self.search.best is trial and trial is not before
        self._watcher.ended(trial, await self._weights(block, wanted) if told["weights"] else None)

    async def _weights(self, block: int, wanted: bool) -> bytes | None:
        """The weights that a block has trained; None if they are not `wanted`, or if the block is lost."""
        if not (await self._say(block, {"show": wanted}) and wanted):
            return None
        try:
            return await self._parcels[block].receive_all()
        except PeerLost as lost:
            self._lost(block, lost)
            return None

    def _lost(self, block: int, why: PeerLost | str) -> None:
        """Remove a lost block; another one continues its trial, unless that has lost its ranks too often."""
        del self._parcels[block]
        LOG.warning("block %d is lost: %s", block, why)
        if work := self._works.pop(block, None):
            self.search.left(work.number, None)
        else:
            self.free.remove(block)
        if not self._parcels:
            raise TrainingError(f"no block is left: {why}")

    async def _say(self, block: int, word: Mapping[str, Any]) -> bool:
        try:
            await self._parcels[block].send(json.dumps(word).encode())
        except PeerLost as lost:
            if block in self._works:
                self._lost(block, lost)
            return False
        return True

    # The end of the search.

    async def _looked(self) -> None:
        """Once the target is reached, end all running trials for good.

        After a signal, or too many failures, interrupt them instead, so that they can be resumed.
        """
        self.signalled = self.signalled or self._signals.caught
        if self.halted is None and self.signalled is not None:
            await self._halt(Verdict(EpochDecision.LEAVE, reason=self.signalled))
        elif self.halted is None and self.search.halts:
            say = EpochDecision.LEAVE if self.search.gave_up else EpochDecision.STOP
            await self._halt(Verdict(say, reason=self.search.closing))

    async def _dismiss(self) -> None:
        """Tell all blocks that the search is over, and wait for their replies."""
        for block in self._parcels:
            await self._say(block, {"over": True})
        for parcels in self._parcels.values():
            with suppress(PeerLost):
                await parcels.receive_all()

    async def _halt(self, verdict: Verdict) -> None:
        self.halted = verdict.say
        for block in list(self._works):
            await self._say(block, asdict(verdict))


def outcome_of(told: Mapping[str, Any]) -> Outcome:
    return Outcome(
        **{**told, "status": Status(told["status"]), "folds": tuple(told["folds"]), "figures": tuple(told["figures"])}
    )
