"""Runs a case on real ranks, and says what must hold. All ranks get all outcomes, so all reach the same verdict."""

import random
import tempfile
import time
import traceback
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import torch

from nnlo.errors import NnloError, OptionsError, Preempted
from tests.support.habits.cases import ASYNCHRONOUS, SPLIT_RANKS
from tests.support.habits.plain import PlainRun
from tests.support.habits.script import Drawn
from tests.support.loops import running, warnings_of_nnlo
from tests.support.rank_files import shared_folder

LEARNED = 0.9
"""A loop has learned if its error has fallen below this part of the first."""
STOP_WARNINGS = ("goes on from there",)
RESUME_WARNINGS = ("nothing is trained",)
"""Parts of the warnings that any loop may get when it is stopped or resumed. Others are listed by their habits."""


@dataclass
class Outcome:
    """What one start of a script did on a rank. A server and a stopped worker have no result."""

    figures: dict
    rows: list
    drawn: Drawn
    result: dict | None = None
    error_ratio: float | None = None
    refusal: str | None = None
    failure: str | None = None


def judge(world, case):
    """Check a case on the first ranks of `world`. Returns "passed", "refused" or "FAILED", and the reason."""
    takes_part = case.splits or world.rank < case.ranks
    comm = world.Split(int(takes_part))
    verdict = None
    if takes_part:
        with shared_folder(comm) as folder:
            try:
                verdict = (_check_split if case.splits else _check)(comm, case, folder)
            except AssertionError as mismatch:
                verdict = "FAILED", str(mismatch)
    comm.Free()
    return _allgather(world, verdict)[0]


def run_plainly(case, replayed=None, drawn=None):
    with tempfile.TemporaryDirectory() as folder:
        script = case.script(PlainRun(), case, Path(folder), replayed=replayed, drawn=drawn)
        result = script.main()
    return Outcome(script.figures, script.rows, script.drawn, result, script.error_ratio)


def _check(comm, case, folder):
    unbroken = _start(comm, case, folder, may_be_refused=case.may_be_refused)
    for outcome in unbroken:
        if outcome.refusal:
            return "refused", outcome.refusal
    _assert_learned(unbroken, "the unbroken run")
    if case.script.has_random_order and case.workers > 1:
        assert unbroken[0].rows != unbroken[1].rows, "two workers draw the same batches"
    if case.mode == "allreduce" and case.script.is_exact:
        _check_against_torch(case, unbroken)
    if case.script.can_resume:
        _check_resuming(comm, case, folder, unbroken)
    return "passed", ""


def _check_split(comm, case, folder):
    """One process equals the unchanged script, and several ranks, resumed at another size, equal one process."""

    def start(ranks, *arguments, **options):
        part = comm.Split(int(comm.rank < ranks))
        options["batch_shares"] = case.draw_shares(ranks)
        outcomes = None
        try:
            outcomes = _start(part, case, folder, *arguments, **options) if comm.rank < ranks else None
        except AssertionError as failure:
            outcomes = failure
        part.Free()
        outcomes = _allgather(comm, outcomes)[0]
        assert isinstance(outcomes, list), outcomes
        return outcomes

    (alone,) = start(1)
    _assert_learned([alone], "one process")
    options = {"checkpoint": folder / "checkpoints", "restore": "auto"}
    if case.script.can_resume:
        other = random.Random(case.seed).choice([ranks for ranks in SPLIT_RANKS if ranks != case.ranks])
        runs = [start(case.ranks, 1 + int(case.stop * len(alone.rows) / 2), **options), start(other, **options)]
    else:
        runs = [start(case.ranks)]
    rows = [rows for outcomes in runs for rows in _join_rows(outcomes)]
    assert rows == alone.rows, f"the batches are {rows}, and in one process {alone.rows}"
    if case.script.is_exact and not case.script.augments:
        _check_against_torch(case, [alone])
    if case.is_exact_among_ranks:
        _assert_close(runs[0][0].figures | runs[-1][0].figures, alone.figures, case.script.tolerance, "the figures")
        for worker, outcome in enumerate(runs[-1]):
            figures = alone.figures | outcome.figures  # some are only the first worker's
            _assert_close(figures, alone.figures, case.script.tolerance, f"the figures of worker {worker}")
            _assert_close(outcome.result, alone.result, case.script.tolerance, f"worker {worker} against one process")
    return "passed", ""


def _join_rows(outcomes):
    assert len({len(outcome.rows) for outcome in outcomes}) == 1, "the workers have different numbers of batches"
    steps = zip(*(outcome.rows for outcome in outcomes), strict=True)
    return [[row for share in shares for row in share] for shares in steps]


def _check_against_torch(case, outcomes):
    rows = _join_rows(outcomes)
    drawn = Drawn.join([outcome.drawn for outcome in outcomes])
    plain = run_plainly(case, rows if case.script.has_random_order else None, drawn)
    for worker, outcome in enumerate(outcomes):
        what = f"worker {worker} against torch, with the rows {rows[:7]}... against {plain.rows[:7]}..."
        _assert_close(outcome.result, plain.result, case.script.tolerance, what)
        # Some figures are only the first worker's.
        figures = plain.figures | outcome.figures if worker else outcome.figures
        _assert_close(figures, plain.figures, case.script.tolerance, what)


def _check_resuming(comm, case, folder, unbroken):
    options = {"checkpoint": folder / "checkpoints", "restore": "auto"}
    stop_at = 1 + int(case.stop * len(unbroken[-1].rows))
    stopped = _start(comm, case, folder, stop_at, **options)
    resumed = _start(comm, case, folder, **options)
    _assert_learned(resumed, "the resumed run")
    if case.mode in ASYNCHRONOUS:
        return
    # After a late signal the run may finish, and the second start then has to restore the finished run.
    assert case.stop > 0.5 or stopped[0].result is None, f"the signal after {stop_at} batches did not stop the run"
    for worker, (whole, first, second) in enumerate(zip(unbroken, stopped, resumed, strict=True)):
        what = f"worker {worker}, signal after {stop_at} batches, resumed after {len(first.rows)}"
        assert first.rows + second.rows == whole.rows, f"{what}: rows {first.rows} + {second.rows}, not {whole.rows}"
        if not second.rows:  # a run that was finished before it started need not return a history
            second.result.setdefault("history", whole.result["history"])
        _assert_close(second.result["model"], whole.result["model"], 1e-12, what)
        _assert_close(second.result, whole.result, case.script.tolerance, what)
        _assert_close(first.figures | second.figures, whole.figures, case.script.tolerance, what)


def _start(comm, case, folder, stop_at=None, may_be_refused=False, **options):
    """Run the script under nnlo; returns the outcome of each worker."""
    with warnings_of_nnlo() as warnings, running(comm, **case.options, **options) as run:
        script = case.script(run, case, folder, stop_at)
        own = Outcome(script.figures, script.rows, script.drawn)
        try:  # an exception that left the run would end the job
            own.result = script.main()
            own.error_ratio = script.error_ratio
        except Preempted:
            raise
        except Exception as error:
            if may_be_refused and isinstance(error, OptionsError):
                own.refusal = str(error)
            else:
                own.failure = traceback.format_exc()
            with suppress(NnloError):  # that nothing was trained
                run.finish()
    outcomes = _allgather(comm, own)
    for rank, outcome in enumerate(outcomes):
        assert outcome.failure is None, f"rank {rank}: {outcome.failure}"
    allowed = [text for habit in case.habits for text in habit.warnings]
    if "restore" in options:
        allowed += STOP_WARNINGS if stop_at else RESUME_WARNINGS
    if not any(outcome.refusal for outcome in outcomes):
        given = {text for texts in _allgather(comm, warnings) for text in texts}
        unlisted = sorted(text for text in given if not any(part in text for part in allowed))
        assert not unlisted, f"a right loop gets the warnings {unlisted}"
    return outcomes[-case.workers :]


def _allgather(comm, value):
    """Gather without keeping a core from the ranks that still train."""
    request = comm.Ibarrier()
    while not request.Test():
        time.sleep(0.002)
    return comm.allgather(value)


def _assert_learned(outcomes, what):
    for outcome in outcomes:
        assert outcome.result is not None, f"{what} did not reach its end"
        assert outcome.error_ratio < LEARNED, f"{what} ends with {outcome.error_ratio:.2f} of its first error"


def _assert_close(found, expected, tolerance, what):
    try:
        torch.testing.assert_close(found, expected, atol=tolerance, rtol=tolerance)
    except (AssertionError, TypeError) as mismatch:
        raise AssertionError(f"{what}: {mismatch}") from None
