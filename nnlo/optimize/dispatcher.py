"""The dispatcher, rank 0 of a search: it assigns trials to idle blocks, follows them, and stops some of them early."""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict, astuple
from functools import partial
from typing import Any

from nnlo.comm.base import Task, Transport
from nnlo.errors import PeerLost, TrainingError
from nnlo.logs import EACH_TIME, LOG
from nnlo.optimize.failures import DEVICE_ERRORS, FailingBlocks
from nnlo.optimize.protocol import EpochDecision, EpochVerdict, PackedWeights, TrialAssignment, TrialOutcome
from nnlo.optimize.search import Search
from nnlo.optimize.trial import Parameters, Status, Trial
from nnlo.storage.blob_channel import BlobChannel
from nnlo.topology import Blocks
from nnlo.training.signals import SignalCatcher

#: Seconds between checks of the clock and of signals while no messages arrive.
POLL_SECONDS = 1.0


class SearchObserver:
    """Receives the events of a search. This base class ignores them."""

    needs_weights = True  # whether the blocks are to send the weights of each trial that joins the front

    def on_weights(self, trial: Trial, weights: PackedWeights) -> None:
        """Called with the packed weights of a trial that joins the front, before the journal has its result."""

    def on_trial_end(self, trial: Trial) -> None:
        """Called when a trial has ended or is paused."""

    def on_progress(self) -> None:
        """Called after each round of messages, or after POLL_SECONDS without any."""

    def on_search_end(self) -> None:
        """Called when the search has ended, complete or not."""

    def close(self, error: BaseException | None) -> None:
        """Called last, whatever has happened, with the error that ends the job."""


class TrialDispatcher:
    """The main loop of rank 0. It exchanges the messages; `search` makes the decisions.

    Attributes:
        halt_decision: How all running trials were told to end; None before that.
        signal_name: The signal or the I/O error that ends the job, whether this rank or another one caught it.
        lacks_blocks: Whether work is left, and all blocks are retired or lost.
    """

    def __init__(
        self, transport: Transport, blocks: Blocks, search: Search, observer: SearchObserver, signals: SignalCatcher
    ) -> None:
        self._transport = transport
        self.search = search
        self._observer = observer
        self._signals = signals
        self._channels = {
            block: BlobChannel(transport, transport.peers[blocks.head(block)]) for block in range(1, blocks.count + 1)
        }
        self._idle_blocks = list(self._channels)
        self._failing_blocks = FailingBlocks(search.limits.failures)
        self._assignments: dict[int, TrialAssignment] = {}  # by block
        self._proposal_task: Task[Parameters] | None = None
        self._proposal_for = (0, 0)  # the trial's number, and how many results the searcher was given
        self.halt_decision: EpochDecision | None = None
        self.signal_name: str | None = None
        self.lacks_blocks = False

    async def run(self) -> None:
        """Search until there is nothing left to do. Raises TrainingError if all blocks are lost."""
        while await self._assign_trials() or self._assignments or self._proposal_task:
            tasks = [self._proposal_task] if self._proposal_task is not None else []
            sources = [*(channel.listen() for channel in self._channels.values()), *tasks]
            ready = await self._transport.wait(sources, self._transport.clock() + POLL_SECONDS)
            if (task := self._proposal_task) is not None and task.ready:
                self._proposal_task = None
                self.search.propose(*self._proposal_for, task.result())
            for block in [block for block, channel in self._channels.items() if channel.listen() in ready]:
                await self._receive(block)
            await self._halt_if_due()
            self.search.mark_overdue()
            self._observer.on_progress()
        if self.halt_decision is None and not self._idle_blocks and self.search.has_work_left:
            self.lacks_blocks = True
            self.halt_decision = EpochDecision.INTERRUPT
        if self.halt_decision is not EpochDecision.INTERRUPT:
            self.search.finish()
        self._observer.on_search_end()
        for block in self._channels:
            await self._send(block, {"shutdown": True})
        for channel in self._channels.values():
            with suppress(PeerLost):
                await _receive_message(channel)

    # Assigning trials.

    async def _assign_trials(self) -> bool:
        """Assign trials to idle blocks. Returns whether any block received one."""
        any_assigned = False
        # A single block waits for the searcher, which then knows all results, as it does in one process.
        asks_ahead = self.search.searcher.asks_ahead and len(self._channels) > 1
        while self.halt_decision is None and (block := self._choose_block()) is not None:
            assignment = self.search.next_work(block)
            if assignment is None or asks_ahead:
                self._request_proposal()
            if assignment is None:
                break
            self._idle_blocks.remove(block)
            self._assignments[block] = assignment
            any_assigned |= await self._send(block, {"assignment": asdict(assignment)})
        return any_assigned

    def _choose_block(self) -> int | None:
        """The block that has been idle for longest. One that keeps failing comes last, and only if no trial runs."""
        begun = len(self.search.trials)
        for block in self._idle_blocks:
            if not self._failing_blocks.is_held(block, begun):
                return block
        return None if self._assignments else next(iter(self._idle_blocks), None)

    def _request_proposal(self) -> None:
        """Let the searcher choose the next trial in the background, unless one is waiting for a block already."""
        if self._proposal_task is None and self.search.wanted is not None:
            number, ended, running = self.search.question()
            self._proposal_for = (number, len(ended))
            ask = partial(self.search.searcher.choose, number, ended, running)
            self._proposal_task = self._transport.offload(ask, "ask")

    # Messages from blocks.

    async def _receive(self, block: int) -> None:
        try:
            message = await _receive_message(self._channels[block])
        except PeerLost as lost:
            self._remove_block(block, lost)
            return
        if "lost" in message:
            self._remove_block(block, message["lost"])
        elif "epoch" in message:
            report = [message[key] for key in ("epoch", "until", "value", "metrics", "is_ending")]
            verdict = self.search.epoch(self._assignments[block].number, *report)
            if self.halt_decision is None:
                await self._send(block, {"verdict": astuple(verdict)})
        elif "fold_epoch" in message:
            self.search.advances(self._assignments[block].number)
        else:
            await self._on_outcome(block, message)

    async def _on_outcome(self, block: int, message: Mapping[str, Any]) -> None:
        number = self._assignments.pop(block).number
        fields = message["outcome"]
        sequences = {name: tuple(fields[name]) for name in ("folds", "figures")}
        sequences["other_figures"] = tuple(map(tuple, fields["other_figures"]))
        outcome = TrialOutcome(**{**fields, **sequences, "status": Status(fields["status"])})
        self._idle_blocks.append(block)
        if outcome.is_interrupted:
            self.search.left(number, outcome.reason)
            self.signal_name = self.signal_name or outcome.reason
            return
        with self.search.delay_journal():
            trial = self.search.end(number, outcome)
            is_needed = self._observer.needs_weights and self.search.leads(trial)
            if message["has_weights"] and (weights := await self._fetch_weights(block, is_needed)):
                self._observer.on_weights(trial, weights)
        if trial.status is Status.FAILED:
            self._failing_blocks.record_failure(block, len(self.search.trials), len(self._channels) - 1)
        else:
            self._failing_blocks.record_success(block)
        self._observer.on_trial_end(trial)
        if block in self.search.devices.retired and block in self._idle_blocks:
            self._idle_blocks.remove(block)  # its ranks wait for the end of the search
            LOG.warning(
                "block %d gets no more trials, since its device is broken: %d trials in a row have failed with an "
                "AcceleratorError, which lasts until the job is started again",
                block,
                DEVICE_ERRORS,
                extra=EACH_TIME,
            )

    async def _fetch_weights(self, block: int, is_needed: bool) -> PackedWeights | None:
        """Tell a block whether to send its weights, and return them; None if not needed, or if the block is lost."""
        if not (await self._send(block, {"send_weights": is_needed}) and is_needed):
            return None
        try:
            return dict(await self._channels[block].receive_tree("a block"))
        except PeerLost as lost:
            self._remove_block(block, lost)
            return None

    def _remove_block(self, block: int, cause: PeerLost | str) -> None:
        """Remove a lost block. Another one continues its trial, unless that has lost its ranks too often."""
        del self._channels[block]
        if isinstance(cause, PeerLost):
            cause = cause.renumber(self._transport.rank_in_job)
        LOG.warning("block %d is lost: %s", block, cause, extra=EACH_TIME)
        if assignment := self._assignments.pop(block, None):
            self.search.left(assignment.number, None)
        elif block in self._idle_blocks:
            self._idle_blocks.remove(block)
        if not self._channels:
            raise TrainingError(f"no block is left: {cause}")

    async def _send(self, block: int, message: Mapping[str, Any]) -> bool:
        """Send a message to a block's master. Returns False if the block is lost."""
        try:
            await self._channels[block].send(json.dumps(message).encode())
        except PeerLost as lost:
            if block in self._assignments:
                self._remove_block(block, lost)
            return False
        return True

    # The end of the search.

    async def _halt_if_due(self) -> None:
        """Stop all running trials once the target is reached.

        After a signal or too many failures, interrupt them instead, so that they can be resumed.
        """
        self.signal_name = self.signal_name or self._signals.caught
        if self.halt_decision is not None or not (self.signal_name or self.search.halts):
            return
        decision = EpochDecision.INTERRUPT if self.signal_name or self.search.gave_up else EpochDecision.STOP
        reason = self.signal_name or self.search.closing
        self.halt_decision = decision
        for block in list(self._assignments):
            await self._send(block, {"verdict": astuple(EpochVerdict(decision, reason=reason))})


async def _receive_message(channel: BlobChannel) -> dict[str, Any]:
    """Wait for the next message of a block, and log the warnings that come with it."""
    message: dict[str, Any] = json.loads(await channel.receive_all())
    for text in message["warnings"]:
        LOG.warning("%s", text)
    return message
