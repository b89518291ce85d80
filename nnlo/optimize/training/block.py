"""The ranks of a block: they train the trials that the dispatcher assigns, and the first one reports to it."""

from __future__ import annotations

import json
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import asdict, replace
from itertools import chain
from typing import Any

from nnlo.comm.agreement import all_gather_object
from nnlo.comm.base import Transport
from nnlo.errors import PeerLost
from nnlo.logs import SearchWarnings
from nnlo.optimize.protocol import EpochDecision, EpochVerdict, PackedWeights, TrialAssignment, TrialOutcome
from nnlo.optimize.trial import Metrics
from nnlo.runtime.scoped import collect_afterwards
from nnlo.runtime.trial_scope import collect_trial_notes
from nnlo.storage.blob_channel import BlobChannel

DISPATCHER = 0
#: Serialises the trained weights of a trial when it is called.
WeightsSerializer = Callable[[], PackedWeights]


class DispatcherLink(ABC):
    """How a trial reports to the dispatcher. `verdict` is the latest verdict on the current trial."""

    verdict = EpochVerdict(EpochDecision.CONTINUE)

    def begin_trial(self, until: int) -> None:
        """Reset the verdict for a new trial, which is to train until the end of epoch `until`."""
        self.verdict = EpochVerdict(EpochDecision.CONTINUE, until)

    @abstractmethod
    async def report_epoch(
        self, epoch: int, value: float, metrics: Metrics | None = None, is_ending: bool = False
    ) -> EpochVerdict:
        """Report an epoch, and return the verdict. The arguments are those of `Search.epoch`."""

    @abstractmethod
    async def report_fold_epoch(self) -> None:
        """Report that one fold has finished an epoch, which gives the trial no metric value yet."""

    @abstractmethod
    async def poll_verdict(self) -> EpochVerdict:
        """Return the latest verdict without waiting. The dispatcher sends one within an epoch to end all trials."""


class BlockLink(DispatcherLink):
    """The connection of a block's master to a dispatcher on another rank.

    Each message is a JSON object, and carries the `warnings` of the block since the last one.
    """

    def __init__(self, transport: Transport, warnings: SearchWarnings) -> None:
        self._warnings = warnings
        self._transport = transport
        self._channel = BlobChannel(transport, transport.peers[DISPATCHER])

    async def report_epoch(
        self, epoch: int, value: float, metrics: Metrics | None = None, is_ending: bool = False
    ) -> EpochVerdict:
        if self.verdict.decision is EpochDecision.CONTINUE:
            report = {"epoch": epoch, "until": self.verdict.until, "value": value, "metrics": metrics}
            await self.send({**report, "is_ending": is_ending})
            await self._receive_verdict()
        return self.verdict

    async def report_fold_epoch(self) -> None:
        await self.send({"fold_epoch": True})

    async def poll_verdict(self) -> EpochVerdict:
        self._transport.progress()
        if self.verdict.decision is EpochDecision.CONTINUE and self._channel.listen().ready:
            await self._receive_verdict()
        return self.verdict

    async def report_outcome(self, outcome: TrialOutcome, weights: WeightsSerializer | None) -> None:
        """Report how the trial ended. The weights are serialised and sent only if the dispatcher asks for them."""
        if outcome.is_interrupted:  # the dispatcher does not answer, although a finished fold may have left weights
            weights = None
        await self.send({"outcome": asdict(outcome), "has_weights": weights is not None})
        if weights is not None and (await self.receive("send_weights"))["send_weights"]:
            await self._channel.send_tree(weights())

    async def send(self, message: Mapping[str, Any]) -> None:
        await self._channel.send(json.dumps({**message, "warnings": self._warnings.take()}).encode())

    async def _receive_verdict(self) -> None:
        decision, until, reason = (await self.receive("verdict"))["verdict"]
        self.verdict = EpochVerdict(EpochDecision(decision), until, reason)

    async def receive(self, *keys: str) -> dict[str, Any]:
        """Wait for a message with one of these keys. Others are obsolete: they crossed with one from this block."""
        while True:
            message: dict[str, Any] = json.loads(await self._channel.receive_all())
            if not message.keys().isdisjoint(keys):
                return message


class TrialTrainer(ABC):
    """Trains trials on the ranks of a block."""

    @abstractmethod
    async def train(
        self, group: Transport, assignment: TrialAssignment, link: DispatcherLink | None
    ) -> tuple[TrialOutcome | None, WeightsSerializer | None]:
        """Train a trial. All ranks of the block, `group`, call this, and only the first has a `link`.

        Returns the outcome, and a function that serialises the weights if there are any. Only the first rank's count.
        """

    async def run_trial(
        self, group: Transport, assignment: TrialAssignment, link: DispatcherLink | None
    ) -> tuple[TrialOutcome | None, WeightsSerializer | None]:
        """Call `train`, and add the trial's notes to its outcome."""
        with collect_trial_notes() as notes:
            outcome, weights = await self.train(group, assignment, link)
        return outcome and replace(outcome, files=notes.files, loss=notes.loss), weights

    async def drop_lost_ranks(self, group: Transport) -> None:  # noqa: B027
        """Called before each trial, to continue without ranks that have died."""

    def release(self) -> None:  # noqa: B027
        """Called when a trial's weights are no longer needed, to drop all references to its model."""

    @contextmanager
    def free_afterwards(self) -> Iterator[None]:
        """A context for training a trial and reporting its weights, after which its model is freed."""
        with collect_afterwards():
            try:
                yield
            finally:
                self.release()


class BlockRunner:
    """The main loop of a rank in a block."""

    def __init__(self, transport: Transport, trainer: TrialTrainer) -> None:
        self._transport = transport
        self._trainer = trainer
        self._warnings = SearchWarnings(relays=True)

    async def run(self, group: Transport) -> None:
        """Train trials until the search is over; `group` holds the ranks of the block."""
        link = BlockLink(self._transport, self._warnings) if group.rank == 0 else None
        try:
            with self._warnings:
                await self._serve(group, link)
        except PeerLost as lost:  # the block cannot train any more; its remaining ranks wait for the end of the search
            if lost.peer == DISPATCHER:
                raise
            if link:
                await link.send({"lost": lost.reason})

    async def _serve(self, group: Transport, link: BlockLink | None) -> None:
        while True:
            received = (await link.receive("assignment", "shutdown")).get("assignment") if link else None
            gathered = await all_gather_object(group, [received, [] if link else self._warnings.take()])
            fields = gathered[0][0]
            if link:
                for text in chain.from_iterable(texts for _, texts in gathered):
                    self._warnings.admit(text)
            if fields is None:
                if link:
                    await link.send({"bye": True})
                return
            with self._trainer.free_afterwards():
                await self._run_trial(group, TrialAssignment(**fields), link)

    async def _run_trial(self, group: Transport, assignment: TrialAssignment, link: BlockLink | None) -> None:
        await self._trainer.drop_lost_ranks(group)
        if link:
            link.begin_trial(assignment.until)
        outcome, weights = await self._trainer.run_trial(group, assignment, link)
        if link and outcome:
            await link.report_outcome(outcome, weights)
