"""Reads the numbers that a trial's function reports, sends them to the dispatcher, and shares its verdicts.

The first rank reports, and never waits for the others, which need not call `report`. If they do, they wait for the
verdict on the first rank's report of the same number, so that all stop after the same epoch.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from nnlo.comm.base import run_coroutine
from nnlo.errors import OptionsError, TrialAborted, TrialPruned
from nnlo.logs import warn_once
from nnlo.optimize.objective import SECONDS, UNNAMED, Values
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


class Figures(NamedTuple):
    """The numbers that a trial's function has reported or returned."""

    values: Values  # of each objective
    given: Values  # of the objectives that the function has to give itself
    metrics: dict[str, float]  # all numbers that have names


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
    """

    def __init__(
        self,
        names: Sequence[str],
        link: DispatcherLink | None,
        call: BlockCall | None,
        after_report: Callable[[], None],
    ) -> None:
        self._names = names
        self.began = 0.0  # the `running_time` at which the function was called; the caller sets it
        self._link = link
        self._call = call
        self._after_report = after_report
        self._steps: set[int] = set()
        self._awaited_since = math.inf
        self._is_released = False
        self.figures: list[Figures] = []
        self.is_stopped = False  # whether this rank has been told to stop
        if call is not None and link is not None:
            call.on_wait.append(self._release_if_deadlocked)

    def read(self, given: Any, subject: str) -> Figures:
        """Read what the function reports or returns now: a number for each objective, or a dict of numbers.

        Of several objectives, it may leave out the one named seconds, which then gets the time so far.
        For anything else, raises OptionsError, which begins with `subject`.
        """
        names = self._names
        seconds = running_time() - self.began
        required = [name for name in names if name != SECONDS] or names
        if isinstance(given, Mapping):
            numbers = select_numbers(given, subject)
        else:
            numbers = _name_numbers(given, names, required, subject)
        if missing := [name for name in required if name not in numbers]:
            lacks = "" if missing == [UNNAMED] else f", but not {missing[0]}"
            fix = "name one of them with figure_of_merit=" if len(names) == 1 else "give all that objectives= names"
            raise OptionsError(f"{subject} the numbers {list(numbers)}{lacks}: {fix}")
        values = {name: numbers.get(name, seconds) for name in names}
        metrics = numbers | values if isinstance(given, Mapping) or len(names) > 1 else {}
        return Figures(tuple(values.values()), tuple(numbers[name] for name in required), metrics)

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


def _name_numbers(given: Any, names: Sequence[str], required: Sequence[str], subject: str) -> dict[str, float]:
    """Name a number, or the items of a tuple, list or vector, after all objectives or after the `required` names."""
    items = list(given) if isinstance(given, tuple | list) or getattr(given, "ndim", None) == 1 else [given]
    numbers = [number for number in map(_as_number, items) if number is not None]
    for keys in (names, required):
        if len(keys) == len(numbers) == len(items):
            return dict(zip(keys, numbers, strict=True))
    if len(names) > 1:
        raise OptionsError(f"{subject} {given!r:.60}: give a number for each of {', '.join(required)}")
    several = "; for several objectives, give a list as direction=" if len(numbers) > 1 else ""
    raise OptionsError(f"{subject} {given!r:.60}: give one number, or a dict of numbers{several}")


def select_numbers(given: Mapping[Any, Any], subject: str) -> dict[str, float]:
    """The items that are numbers. A warning that begins with `subject` names each other item."""
    numbers = {}
    for key, item in given.items():
        number = _as_number(item)
        if number is None:
            warn_once(f"{subject} {key!r}, which is not a number, and is not kept: save it in trial.folder")
        else:
            numbers[str(key)] = number
    return numbers


def _as_number(value: Any) -> float | None:
    """A number of Python, or the only element of an array or a tensor; None for anything else."""
    if isinstance(value, str | bytes):
        return None
    try:
        return float(value.item() if hasattr(value, "item") else value)
    except (TypeError, ValueError, RuntimeError):
        return None
