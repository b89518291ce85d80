"""Brings the reports of a function to the dispatcher, and its verdicts to all ranks of the block.

The first rank reports, and never waits for the others, which need not call `report`. If they do, they wait for the
verdict on the first rank's report of the same number, so that all stop after the same epoch.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

from nnlo.comm.base import run_coroutine
from nnlo.errors import TrialAborted, TrialPruned
from nnlo.logs import warn_once
from nnlo.optimize.function.figures import Figures, read_figures
from nnlo.optimize.protocol import EpochDecision
from nnlo.optimize.training.block import DispatcherLink
from nnlo.runtime.clock import running_time

if TYPE_CHECKING:
    from nnlo.comm.mpi.block.call import BlockCall

#: Subjects of notes, each with the number of a report: its verdict is known; it is the last; a rank waits for it.
_JUDGED = "judged"
_LAST = "last"
_AWAITED = "awaited"
#: The seconds for which the first rank may wait for another that waits for a verdict. Then no rank waits for any again.
_DEADLOCK_SECONDS = 2.0


def choose_pruned_class() -> type[TrialPruned]:
    """In a script that has imported Optuna, `except optuna.TrialPruned` catches the exception too."""
    of_optuna = getattr(sys.modules.get("optuna"), "TrialPruned", TrialPruned)
    return TrialPruned if of_optuna is TrialPruned else type("TrialPruned", (TrialPruned, of_optuna), {})


class Reports:
    """The reports of one trial on one rank.

    Args:
        names: The names of the objectives.
        link: The connection to the dispatcher on the first rank, None on the others.
        call: The connection to the other ranks of the block, if there are any.
        after_report: Called after each report; it may raise.

    Attributes:
        began: The `running_time` at which the function was called; the caller sets it.
        figures: What this rank has reported.
        is_stopped: Whether this rank has been told to stop.
    """

    def __init__(
        self,
        names: Sequence[str],
        link: DispatcherLink | None,
        call: BlockCall | None,
        after_report: Callable[[], None],
    ) -> None:
        self._names = names
        self.began = 0.0
        self._link = link
        self._call = call
        self._after_report = after_report
        self._steps: set[int] = set()
        self._awaited_since = math.inf
        self._is_released = False
        self.figures: list[Figures] = []
        self.is_stopped = False
        if call is not None and link is not None:
            call.on_wait.append(self._release_if_deadlocked)

    def read(self, given: Any, subject: str) -> Figures:
        """The figures that the function reports or returns now. Raises OptionsError, which begins with `subject`."""
        return read_figures(given, self._names, running_time() - self.began, subject)

    def add(self, value: Any, step: int | None) -> None:
        """See `Trial.report`."""
        if step is not None and int(step) in self._steps:
            warn_once("trial.report() is skipped for a step that has been reported before: give each report a new step")
        elif not self.is_stopped:
            self.figures.append(self.read(value, "trial.report() has got"))
            if step is not None:
                self._steps.add(int(step))
            self.is_stopped = self._ask_dispatcher(self._link) if self._link else self._await_verdict()
        if self.is_stopped:
            raise choose_pruned_class()(f"the trial is stopped after report {len(self.figures)}")
        self._after_report()

    def _ask_dispatcher(self, link: DispatcherLink) -> bool:
        number = len(self.figures)
        self._awaited_since = math.inf
        last = self.figures[-1]
        verdict = run_coroutine(link.report_epoch(number, last.values[0], last.metrics))
        stops = verdict.decision is not EpochDecision.CONTINUE
        if self._call is not None:
            self._call.post(self._call.others, _LAST if stops else _JUDGED, number)
            if not stops:
                self._call.check()
        return stops

    def _await_verdict(self) -> bool:
        call = self._call
        assert call is not None
        number = len(self.figures)
        try:
            call.check()
            call.post([0], _AWAITED, number)
            call.wait(lambda: _LAST in call.notes or call.notes.get(_JUDGED, 0) >= number)
        except TrialAborted:
            if _LAST not in call.notes:
                raise
        return call.notes.get(_LAST, math.inf) <= number

    def _release_if_deadlocked(self) -> None:
        assert self._call is not None
        if self._call.notes.get(_AWAITED, 0) > len(self.figures):
            self._awaited_since = min(self._awaited_since, running_time())
            if running_time() > self._awaited_since + _DEADLOCK_SECONDS:
                self.release()

    def release(self) -> None:
        """On the first rank, tell the others not to wait for further verdicts."""
        if self._call is not None and self._link is not None and not self._is_released:
            self._is_released = True
            self._call.post(self._call.others, _JUDGED, math.inf)
