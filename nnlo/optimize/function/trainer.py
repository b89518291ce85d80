"""Calls the function of each trial on the ranks of a block, or in one process."""

from __future__ import annotations

import shutil
import sys
import traceback
from collections.abc import Callable
from contextlib import AbstractContextManager, chdir
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from nnlo.comm import outside_job
from nnlo.comm.agreement import all_gather_object
from nnlo.comm.base import Transport
from nnlo.errors import LauncherLost, NnloError, Preempted, TrialAborted, TrialPruned, describe_with_location
from nnlo.io_errors import find_io_error
from nnlo.logs import log_fatal_error, warn_once
from nnlo.optimize.files import function_folder
from nnlo.optimize.function.figures import select_numbers
from nnlo.optimize.function.interrupter import Interrupter, TrialInterrupted
from nnlo.optimize.function.outcome import RankEnding, conclude
from nnlo.optimize.function.reports import Reports
from nnlo.optimize.function.trial import Trial
from nnlo.optimize.plan import SearchPlan
from nnlo.optimize.protocol import TrialAssignment, TrialOutcome
from nnlo.optimize.training.block import DispatcherLink, TrialTrainer
from nnlo.optimize.trial import Status
from nnlo.runtime.clock import running_time
from nnlo.runtime.rng import RngState
from nnlo.runtime.status import report_status
from nnlo.runtime.trial_scope import TrialScope
from nnlo.training.signals import SignalCatcher

if TYPE_CHECKING:
    from nnlo.comm.mpi.block.call import BlockCall


@dataclass(eq=False)
class FunctionTrainer(TrialTrainer):
    """Runs the trials of a search of a function, on one rank.

    Args:
        function: Does the work of a trial.
        end_runs: Creates a context that ends the runs of `nnlo.init` that the function leaves open.
        plan: The search.
        block: The communicator of the block; None if this process is alone in it.
        device: The device of this rank.
        folder: Holds the folders of the trials.
        seed: The seed from which every trial starts.
        signals: The signals that end the job.
    """

    function: Callable[[Trial], Any]
    end_runs: Callable[[], AbstractContextManager[None]]
    plan: SearchPlan
    block: Any
    device: str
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
            from nnlo.comm.mpi.block.call import BlockCall
            from nnlo.comm.mpi.block.communicator import BlockComm

            await all_gather_object(group, None)
            call = BlockCall(self.block)
            scope = TrialScope(BlockComm.adopt(self.block.Dup(), call), self.device, folder)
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
    ) -> RankEnding:
        """Call the function on this rank. Only errors that end the whole search are raised."""
        may_end_job = self.plan.folder is not None and not hasattr(sys, "ps1")
        interrupter = Interrupter(assignment.seconds, self.signals, may_end_job)
        reports = Reports(self.plan.objective.names, link, call, interrupter.raise_if_due)
        trial = Trial(assignment.number, assignment.parameters, self.plan.searcher.space, scope, reports)
        ending = RankEnding()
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
            ending = RankEnding(signal=self.signals.caught, is_timed_out=True)
        ending.reported = reports.figures
        ending.attributes = select_numbers(trial.user_attrs, "trial.set_user_attr() has got")
        ending.has_met = call is not None and call.has_met
        return ending

    def _note_error(self, ending: RankEnding, error: BaseException) -> None:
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
