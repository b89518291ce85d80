"""Calls the function of each trial on the ranks of a block, or in one process, and concludes the trial's outcome.

The function is interrupted when its time is up, or when a signal ends the job.
"""

from __future__ import annotations

import math
import os
import shutil
import signal
import sys
import threading
import traceback
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, chdir, contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from types import FrameType
from typing import TYPE_CHECKING, Any

from nnlo.comm import outside_job
from nnlo.comm.agreement import all_gather_object
from nnlo.comm.base import Transport
from nnlo.errors import Cause, LauncherLost, NnloError, Preempted, TrialAborted, TrialPruned, describe_with_location
from nnlo.io_errors import find_io_error
from nnlo.logs import EACH_TIME, LOG, log_fatal_error, warn_once
from nnlo.optimize.files import function_folder
from nnlo.optimize.function.reports import Figures, Reports, select_numbers
from nnlo.optimize.function.trial import Trial
from nnlo.optimize.objective import BEST, FigureOfMerit
from nnlo.optimize.plan import SearchPlan
from nnlo.optimize.protocol import EpochDecision, EpochVerdict, TrialAssignment, TrialOutcome
from nnlo.optimize.training.block import DispatcherLink, TrialTrainer
from nnlo.optimize.trial import TIMED_OUT, Status
from nnlo.runtime.clock import running_time
from nnlo.runtime.forks import EndForks, ParentOnly
from nnlo.runtime.rng import RngState
from nnlo.runtime.status import report_status
from nnlo.runtime.trial_scope import TrialScope
from nnlo.runtime.watchdog import MIN_SECONDS
from nnlo.training.signals import SignalCatcher

if TYPE_CHECKING:
    from nnlo.comm.mpi.block.call import BlockCall

#: Values of two ranks that differ by less than this share count as equal.
_TOLERANCE = 1e-4
_POLL_SECONDS = 0.05
#: What these modules call is not interrupted: later trials need their state, and other ranks their messages.
_PROTECTED = ("nnlo.comm.mpi", "nnlo.comm.shm", "nnlo.optimize", "nnlo.runtime")


@dataclass(eq=False)
class FunctionTrainer(TrialTrainer):
    """Runs the trials of a search of a function, on one rank.

    Args:
        end_runs: Creates a context that ends the runs of `nnlo.init` that the function leaves open.
        block: The communicator of the block; None if this process is alone in it.
        shares_gpu: Whether another rank has the same GPU.
        folder: Holds the folders of the trials.
        seed: The seed from which every trial starts.
        signals: The signals that end the job.
    """

    function: Callable[[Trial], Any]
    end_runs: Callable[[], AbstractContextManager[None]]
    plan: SearchPlan
    block: Any
    device: str
    shares_gpu: bool
    folder: Path
    seed: int
    signals: SignalCatcher

    async def train(
        self, group: Transport, assignment: TrialAssignment, link: DispatcherLink | None
    ) -> tuple[TrialOutcome | None, None]:
        folder = function_folder(self.folder, assignment.number)
        if link is not None:
            shutil.rmtree(folder, ignore_errors=True)  # an interrupted trial begins again
        if self.block is None:
            endings = [self._call(assignment, link, None, TrialScope(None, self.device, folder))]
        else:
            from nnlo.comm.mpi.block.call import BlockCall, BlockComm

            await all_gather_object(group, None)
            call = BlockCall(self.block)
            scope = TrialScope(BlockComm.adopt(self.block.Dup(), call), self.device, folder, self.shares_gpu)
            endings = call.close(self._call(assignment, link, call, scope))
        if link is None:
            return None, None
        if len(endings[0].reported) > self.plan.pruner.epochs:
            warn_once(
                "a trial has made more reports than epochs= says, and epochs= does not stop a function: make the two "
                "agree"
            )
        outcome = conclude(endings, link.verdict, replace(self.plan.objective, rank_by=assignment.rank_by))
        if outcome.status is not Status.RUNNING:
            report_status(has_saved=True)  # for a supervisor, this is progress
        return replace(outcome, metrics={**endings[0].attributes, **outcome.metrics}), None

    def _call(
        self, assignment: TrialAssignment, link: DispatcherLink | None, call: BlockCall | None, scope: TrialScope
    ) -> _RankEnding:
        """Call the function on this rank. Only errors that end the whole search are raised."""
        may_end_job = self.plan.folder is not None and not hasattr(sys, "ps1")
        interrupter = Interrupter(assignment.seconds, self.signals, may_end_job)
        reports = Reports(self.plan.objective.names, link, call, interrupter.raise_if_due)
        trial = Trial(assignment.number, assignment.parameters, self.plan.searcher.space, scope, reports)
        ending = _RankEnding()
        if call is not None:
            call.on_wait.append(interrupter.raise_if_due)
        # The function builds models and datasets, which must be the same in the trials after a resume.
        RngState.seed(self.seed, later_devices=True, as_stored=True)
        try:
            with scope, outside_job(), chdir(Path.cwd()), self.end_runs():
                reports.began = running_time()
                returned = interrupter.call(partial(self.function, trial))
                reports.release()
            if returned is not None:
                ending.returned = reports.read(returned, "the function has returned")
            if call is not None and call.error is not None:  # the function has caught it, but its training is broken
                raise call.error
        except LauncherLost:
            raise
        except (Exception, SystemExit, TrialInterrupted) as error:
            if call is not None:
                call.fail(error)
            self._note_error(ending, call.error if call and call.error else error)
        if interrupter.has_interrupted:
            ending = _RankEnding(signal=self.signals.caught, is_timed_out=True)
        ending.reported = reports.figures
        ending.attributes = select_numbers(trial.user_attrs, "trial.set_user_attr() has got")
        ending.has_met = call is not None and call.has_met
        return ending

    def _note_error(self, ending: _RankEnding, error: BaseException) -> None:
        if _find_cause(error, Preempted) or (isinstance(error, SystemExit) and error.code == Preempted.exit_code):
            self.signals.caught = self.signals.caught or "a signal"  # which a training with checkpoints has caught
        if self.signals.caught:  # which may have killed a loader's process
            ending.signal = self.signals.caught
        elif pruning := _find_cause(error, (TrialPruned, getattr(sys.modules.get("optuna"), "TrialPruned", ()))):
            ending.pruning = str(pruning) or "the function has raised TrialPruned"
        elif abortion := _find_cause(error, TrialAborted):
            ending.abortion = str(abortion)
        elif isinstance(error, NnloError):
            ending.failure = str(error)
        else:
            log_fatal_error("".join(traceback.format_exception(error)).rstrip())
            ending.failure = describe_with_location(error)
            if (found := find_io_error(error)) and not find_io_error(ending.failure):  # as from torch's loaders
                ending.failure += f" ({found})"


def _find_cause(error: BaseException | None, kinds: Any) -> BaseException | None:
    """The error itself, or the error that it was raised from, if that is of these kinds."""
    while error is not None and not isinstance(error, kinds):
        error = error.__cause__
    return error


class TrialInterrupted(BaseException):
    """Raised within the function of a trial. Like KeyboardInterrupt, it passes `except Exception`."""


class Interrupter:
    """Calls a function, and raises TrialInterrupted within it after `seconds`, or when a signal ends the job.

    With `may_end_job`, it ends the process if the function cannot be interrupted, as the search can be resumed.
    """

    def __init__(self, seconds: float, signals: SignalCatcher, may_end_job: bool) -> None:
        self._deadline = running_time() + seconds
        self._signals = signals
        self._may_end_job = may_end_job
        self._quiet_until = -math.inf  # after an interruption, the function has time to clean up
        self._has_returned = threading.Event()
        self.has_interrupted = False

    def call(self, function: Callable[[], Any]) -> Any:
        """The result of the function. Outside the main thread, only `raise_if_due` interrupts it."""
        with _keep_ctrl_c(), self._watch(), EndForks():
            return _enter_function(function)

    def raise_if_due(self) -> None:
        if self._is_due:
            self.has_interrupted = True
            self._quiet_until = running_time() + MIN_SECONDS
            raise TrialInterrupted(self._signals.caught or "trial_timeout")

    @property
    def _is_due(self) -> bool:
        now = running_time()
        return (now > self._deadline or self._signals.caught is not None) and now > self._quiet_until

    @contextmanager
    def _watch(self) -> Iterator[None]:
        with ExitStack() as stack:
            if threading.current_thread() is threading.main_thread():
                previous = signal.signal(signal.SIGUSR2, self._handle_signal)
                restore = partial(signal.signal, signal.SIGUSR2, previous or signal.SIG_DFL)
                stack.callback(restore)
                stack.callback(ParentOnly(restore).release)
                thread = threading.Thread(target=self._send_signals, name="trial timer", daemon=True)
                thread.start()
                stack.callback(thread.join)
                stack.callback(self._has_returned.set)
            yield

    def _send_signals(self) -> None:
        give_up_at = self._deadline + 3 * MIN_SECONDS
        while not self._has_returned.wait(_POLL_SECONDS):
            if self._is_due:
                signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGUSR2)
            if running_time() > give_up_at:
                give_up_at = math.inf
                self._give_up()

    def _handle_signal(self, number: int, frame: FrameType | None) -> None:
        if frame is not None and _may_interrupt(frame):
            self.raise_if_due()

    def _give_up(self) -> None:
        problem = "a trial has exceeded trial_timeout, and cannot be interrupted"
        if not self._may_end_job:
            LOG.warning("%s: the search waits for it", problem, extra=EACH_TIME)
            return
        LOG.error("%s: the job ends, and opt_restore=True goes on without that trial", problem)
        report_status(state="failed", exit_code=1, cause=Cause.STALL, error=problem)
        os.kill(os.getpid(), signal.SIGKILL)


@contextmanager
def _keep_ctrl_c() -> Iterator[None]:
    """An exception after Ctrl-C counts as KeyboardInterrupt, which Python drops while a loader forks its processes."""
    is_pressed = False

    def note(*_: object) -> None:
        nonlocal is_pressed
        is_pressed = True
        raise KeyboardInterrupt

    with ExitStack() as stack:
        is_main_thread = threading.current_thread() is threading.main_thread()
        if is_main_thread and signal.getsignal(signal.SIGINT) is signal.default_int_handler:
            stack.callback(signal.signal, signal.SIGINT, signal.signal(signal.SIGINT, note))
        try:
            yield
        except Exception as error:
            if is_pressed:
                raise KeyboardInterrupt from error
            raise


def _enter_function(function: Callable[[], Any]) -> Any:
    """The frame of this call marks where the user's code begins."""
    return function()


def _may_interrupt(frame: FrameType) -> bool:
    """Whether an exception in this frame acts as if the user's code raised it, and leaves no module half imported."""
    modules = []
    for caller, _ in traceback.walk_stack(frame):
        if caller.f_code is _enter_function.__code__:
            break
        modules.append(str(caller.f_globals.get("__name__")))
    else:
        return False
    if not modules or modules[0].startswith(("nnlo.", "contextlib")) or "importlib._bootstrap" in modules:
        return False
    return not next((name for name in modules if name.startswith("nnlo.")), "").startswith(_PROTECTED)


@dataclass
class _RankEnding:
    """How the function has ended on one rank.

    Attributes:
        returned: The function's return value; None if it has returned None.
        reported: What it has reported.
        attributes: The numbers that it has given to `set_user_attr`.
        signal: The signal that has interrupted it.
        is_timed_out: Whether its time limit has interrupted it.
        pruning: The reason, if it has raised TrialPruned.
        failure: Any other exception of its own, in words.
        abortion: The message, if it has left because another rank has.
        has_met: Whether it has done anything together with the other ranks.
    """

    returned: Figures | None = None
    reported: list[Figures] = field(default_factory=list)
    attributes: dict[str, float] = field(default_factory=dict)
    signal: str | None = None
    is_timed_out: bool = False
    pruning: str | None = None
    failure: str | None = None
    abortion: str | None = None
    has_met: bool = False


def conclude(endings: Sequence[_RankEnding], verdict: EpochVerdict, objective: FigureOfMerit) -> TrialOutcome:
    """The outcome of a trial, from how its function has ended on each rank and the dispatcher's last `verdict`."""
    first = endings[0]
    if verdict.decision is EpochDecision.INTERRUPT:
        return TrialOutcome(Status.RUNNING, reason=verdict.reason)
    if signals := [ending.signal for ending in endings if ending.signal]:
        return TrialOutcome(Status.RUNNING, reason=signals[0])
    failure = first.failure
    if any(ending.failure != failure for ending in endings):
        by_rank = (f"rank {rank} of the block: {one.failure}" for rank, one in enumerate(endings) if one.failure)
        failure = "; ".join(by_rank)
    if failure:
        return TrialOutcome(Status.FAILED, reason=failure)
    if verdict.decision is EpochDecision.STOP:
        return TrialOutcome(Status.PRUNED, reason=verdict.reason)
    if any(ending.is_timed_out for ending in endings):
        if first.reported:
            return TrialOutcome(Status.PRUNED, reason=TIMED_OUT)
        return TrialOutcome(Status.FAILED, reason="trial_timeout has ended it before it had a value")
    if prunings := [ending.pruning for ending in endings if ending.pruning]:
        return TrialOutcome(Status.PRUNED, reason=prunings[0])
    if abortions := [ending.abortion for ending in endings if ending.abortion]:
        return TrialOutcome(Status.FAILED, reason="; ".join(dict.fromkeys(abortions)))
    _compare_ranks(endings)
    reported = first.reported
    returned = next((ending.returned for ending in endings if ending.returned), None)
    if returned is None and not reported:
        return TrialOutcome(Status.FAILED, reason="the function has no result: return a number, or call trial.report()")
    ranked = objective.ranked_values([figures.values for figures in reported])
    if returned is None or (objective.rank_by == BEST and objective.replaces(ranked, returned.values)):
        return TrialOutcome(Status.DONE)
    return TrialOutcome(Status.DONE, returned.values[0], metrics=returned.metrics)


def _compare_ranks(endings: Sequence[_RankEnding]) -> None:
    """Warn if the work or the values of further ranks count for nothing."""
    first = endings[0]
    for other in endings[1:]:
        report_alike = len(first.reported) == len(other.reported)
        pairs = list(zip(first.reported, other.reported, strict=True)) if report_alike else []
        if first.returned and other.returned:
            pairs.append((first.returned, other.returned))
        if len(other.reported) > len(first.reported):
            warn_once("only the reports of a block's first rank count, and another rank has made more: report on all")
        elif any(any(map(_differ, own.given, others.given)) for own, others in pairs):
            warn_once(
                "the ranks of a block have different results, and only the first rank's count: combine them with "
                "run.mean() or trial.comm, or report and return on the first rank alone"
            )
    if len(endings) > 1 and not any(ending.has_met for ending in endings):
        warn_once(
            "the ranks of a block have each run the whole trial by themselves: train with nnlo.init() or nnlo.fit(), "
            "or give block_size=1"
        )


def _differ(first: float, other: float) -> bool:
    return not (math.isclose(first, other, rel_tol=_TOLERANCE) or (math.isnan(first) and math.isnan(other)))
