"""A search in one process: its trials are trained one after another, and no messages are needed."""

from __future__ import annotations

import math
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from nnlo.comm.base import Transport
from nnlo.optimize.dispatcher import SearchObserver
from nnlo.optimize.protocol import EpochDecision, EpochVerdict, TrialAssignment
from nnlo.optimize.search import Search
from nnlo.optimize.training.block import DispatcherLink, TrialTrainer
from nnlo.optimize.trial import Metrics
from nnlo.runtime.clock import wait_running
from nnlo.training.signals import SignalCatcher

BLOCK = 1


@dataclass(eq=False)
class SerialDispatcher(DispatcherLink):
    """The main loop of a process that searches alone. It is also the link by which its trials report.

    Attributes:
        halt_decision: INTERRUPT if the search is to be resumed; None otherwise.
        signal_name: The signal that ends the job.
        lacks_blocks: Whether work is left, and the device of this process is broken.
    """

    transport: Transport
    trainer: TrialTrainer
    search: Search
    observer: SearchObserver
    signals: SignalCatcher

    def __post_init__(self) -> None:
        self._lock = threading.Lock()  # for `search`, which a timer's thread uses too while a trial runs
        self.halt_decision: EpochDecision | None = None
        self.signal_name: str | None = None
        self.lacks_blocks = False

    async def run(self) -> None:
        """Search until there is nothing left to do."""
        search = self.search
        while not (search.halts or self.signals.caught or self.signal_name or search.devices.retired):
            if assignment := search.next_work(BLOCK):
                with self.trainer.free_afterwards():
                    await self._run_trial(assignment)
            elif search.wanted is not None:
                number, ended, running = search.question()
                search.propose(number, len(ended), search.searcher.choose(number, ended, running))
            else:
                break
        self.signal_name = self.signals.caught or self.signal_name
        self.lacks_blocks = bool(search.devices.retired) and not self.signal_name and search.has_work_left
        if self.signal_name or search.gave_up or self.lacks_blocks:
            self.halt_decision = EpochDecision.INTERRUPT
        else:
            search.finish()
        self.observer.on_search_end()

    async def _run_trial(self, assignment: TrialAssignment) -> None:
        self._number = assignment.number
        self.begin_trial(assignment.until)
        self.observer.on_progress()
        with self._mark_if_overdue(assignment.seconds):
            outcome, weights = await self.trainer.run_trial(self.transport, assignment, self)
        assert outcome is not None
        if outcome.is_interrupted:
            self.signal_name = outcome.reason
            self.search.left(assignment.number, outcome.reason)
            return
        with self.search.delay_journal():
            trial = self.search.end(assignment.number, outcome)
            if weights and self.observer.needs_weights and self.search.leads(trial):
                self.observer.on_weights(trial, weights())
        self.observer.on_trial_end(trial)

    @contextmanager
    def _mark_if_overdue(self, seconds: float) -> Iterator[None]:
        """If the body takes longer, the journal says so before the process can be ended for hanging."""
        has_ended = threading.Event()

        def mark() -> None:
            if not wait_running(has_ended.wait, seconds):
                with self._lock:
                    self.search.mark_overdue()

        if seconds == math.inf:
            yield
            return
        timer = threading.Thread(target=mark)
        timer.start()
        try:
            yield
        finally:
            has_ended.set()
            timer.join()

    async def report_epoch(
        self, epoch: int, value: float, metrics: Metrics | None = None, is_ending: bool = False
    ) -> EpochVerdict:
        if self.verdict.decision is EpochDecision.CONTINUE:
            with self._lock:
                self.verdict = self.search.epoch(self._number, epoch, self.verdict.until, value, metrics, is_ending)
                self.observer.on_progress()
        return self.verdict

    async def report_fold_epoch(self) -> None:
        with self._lock:
            self.search.advances(self._number)

    async def poll_verdict(self) -> EpochVerdict:
        if self.verdict.decision is EpochDecision.CONTINUE and self.signals.caught:
            self.verdict = EpochVerdict(EpochDecision.INTERRUPT, reason=self.signals.caught)
        return self.verdict
