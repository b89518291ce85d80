"""The ranks of a block: they train the trials that the coordinator assigns, and the first one reports to it."""

from __future__ import annotations

import json
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from dataclasses import asdict
from typing import Any

from nnlo.comm.agreement import all_gather_object
from nnlo.comm.base import Transport
from nnlo.errors import PeerLost
from nnlo.optimize.protocol import EpochDecision, Outcome, Verdict, Work
from nnlo.roles.blob_channel import BlobChannel

COORDINATOR = 0
Weights = Callable[[], bytes]


class CoordinatorLink:
    """The messages between a block's master and the coordinator. `last`: the latest verdict on the current trial."""

    def __init__(self, transport: Transport) -> None:
        self._transport, self._parcels = transport, BlobChannel(transport, transport.peers[COORDINATOR])
        self.last = Verdict(EpochDecision.ON)

    async def begin(self, until: int) -> None:
        """Reset the verdict for a new trial, which is to train until the end of epoch `until`."""
        self.last = Verdict(EpochDecision.ON, until)

    async def epoch(self, epoch: int, figure: float) -> Verdict:
        """Report the figure of merit after epoch `epoch`, counted from 1; returns the coordinator's verdict."""
        if self.last.say is EpochDecision.ON:
            await self._send({"epoch": epoch, "until": self.last.until, "figure": figure})
            self.last = verdict_of(await self._hear("say"))
        return self.last

    async def advances(self) -> None:
        """Report that an epoch has ended whose figure of merit is not that of the trial."""
        await self._send({"advances": True})

    async def asked(self) -> Verdict:
        """The latest verdict; the coordinator may send one within an epoch, to end all trials."""
        self._transport.progress()
        if self.last.say is EpochDecision.ON and self._parcels.listen().ready:
            self.last = verdict_of(await self._hear("say"))
        return self.last

    async def work(self) -> Mapping[str, Any] | None:
        """Wait for the next work; None when the search is over."""
        told = await self._hear("work", "over")
        if "over" in told:
            await self._send({"bye": True})
        return told.get("work")

    async def end(self, outcome: Outcome, weights: Weights | None) -> None:
        """Report how the trial ended; `weights` serialises the trained weights, which are sent only on request."""
        await self._send({"outcome": asdict(outcome), "weights": weights is not None})
        if weights is not None and (await self._hear("show"))["show"]:
            await self._parcels.send(weights())

    async def gone(self, reason: str) -> None:
        """Report that this block cannot train any more."""
        await self._send({"gone": reason})

    async def _send(self, word: Mapping[str, Any]) -> None:
        await self._parcels.send(json.dumps(word).encode())

    async def _hear(self, *keys: str) -> dict[str, Any]:
        """The next message with one of these keys.

        Others are skipped: they crossed on the way with one of ours that made them obsolete.
        """
        while True:
            told: dict[str, Any] = json.loads(await self._parcels.receive_all())
            if not told.keys().isdisjoint(keys):
                return told


def verdict_of(told: Mapping[str, Any]) -> Verdict:
    return Verdict(EpochDecision(told["say"]), told["until"], told["reason"])


class Trainer(ABC):
    """Trains trials on the ranks of a block."""

    @abstractmethod
    async def train(
        self, group: Transport, work: Work, talk: CoordinatorLink | None
    ) -> tuple[Outcome | None, Weights | None]:
        """Train a trial on all ranks of `group`, all of which call this; only the first one has a `talk`.

        Returns the outcome, and a function that serialises the weights, or None if there are none. Both matter only on
        the first rank.
        """

    async def mend(self, group: Transport) -> None:  # noqa: B027
        """Called before each trial, to continue without ranks that have died."""


class Block:
    """The main loop of a rank in a block."""

    def __init__(self, transport: Transport, trainer: Trainer) -> None:
        self._transport, self._trainer = transport, trainer

    async def run(self, group: Transport) -> None:
        """Train trials until the search is over; `group` holds the ranks of the block."""
        talk = None
        if group.rank == 0:
            talk = CoordinatorLink(self._transport)
        try:
            await self._serve(group, talk)
        except PeerLost as lost:  # the block cannot train any more; its remaining ranks wait for the end of the search
            if lost.peer == COORDINATOR:
                raise
            if talk:
                await talk.gone(lost.reason)

    async def _serve(self, group: Transport, talk: CoordinatorLink | None) -> None:
        while (told := (await all_gather_object(group, await talk.work() if talk else None))[0]) is not None:
            work = Work(**told)
            await self._trainer.mend(group)
            if talk:
                await talk.begin(work.until)
            outcome, weights = await self._trainer.train(group, work, talk)
            if talk and outcome:
                await talk.end(outcome, weights)
