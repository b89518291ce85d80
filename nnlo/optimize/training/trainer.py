"""Trains trials: each is an ordinary training by an `MPIManager`, on the ranks of a block or in one process."""

from __future__ import annotations

import math
import shutil
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

from nnlo.comm.agreement import all_gather_object
from nnlo.comm.base import Transport
from nnlo.errors import Finished, NnloError, PeerLost, Preempted, TrialFailed, describe_with_location
from nnlo.manager import MPIManager
from nnlo.optimize.files import trial_folder
from nnlo.optimize.objective import BEST, FigureOfMerit
from nnlo.optimize.protocol import EpochDecision, EpochVerdict, TrialAssignment, TrialOutcome, pack_weights
from nnlo.optimize.training.block import DispatcherLink, TrialTrainer, WeightsSerializer
from nnlo.optimize.training.callbacks import ReportingCallback, TimeLimit, measure_epoch
from nnlo.optimize.trial import TIMED_OUT, Parameters, Status
from nnlo.runtime.watchdog import interrupt_hangs, watched_build
from nnlo.training.best_weights import BestWeightsRestorer
from nnlo.training.config.checkpoint import AUTO
from nnlo.training.signals import SignalCatcher

#: `build(comm, parameters, **options)` returns the manager of one training on the ranks of `comm`. The options are
#: arguments for the manager: checkpoint and restore if checkpoints are kept, train_split for cross-validation.
ManagerFactory = Callable[..., MPIManager]
STATUS_AFTER = {
    EpochDecision.CONTINUE: Status.DONE,
    EpochDecision.PAUSE: Status.RESTING,
    EpochDecision.STOP: Status.PRUNED,
}


class TrainingRunner:
    """Runs one training after another in this process; an error ends only the current one.

    `comm` is what their managers get: None, a communicator of one rank, or a virtual world.
    """

    def __init__(self, comm: Any, build: ManagerFactory, signals: SignalCatcher) -> None:
        self.comm = comm
        self._build = build
        self._signals = signals
        self._cleanup = ExitStack()

    def build_manager(
        self, parameters: Parameters, checkpoints: Path | None, limit: TimeLimit, **options: Any
    ) -> MPIManager:
        """Build the manager of a training. All ranks call this, and all raise TrialFailed if `build` fails on one."""
        if checkpoints is not None:
            options |= {"checkpoint": checkpoints, "restore": AUTO}
        manager = self._build_on_all(partial(self._build_watched, parameters, options))
        manager.signals = SignalCatcher(self._signals)
        if limit.seconds < math.inf:
            manager.callbacks.append(limit)
        return manager

    def _build_watched(self, parameters: Parameters, options: Mapping[str, Any]) -> MPIManager:
        self.release()
        with watched_build():
            manager = self._build(self.comm, parameters, **options)
        self._cleanup = manager.after_trial
        return manager

    def release(self) -> None:
        """Clean up after the last training, whose model is no longer needed."""
        self._cleanup.close()

    def close(self) -> None:
        """Free what the runner holds, once the search has ended on all ranks."""

    def _build_on_all(self, build: Callable[[], MPIManager]) -> MPIManager:
        with _fail_trial():
            return build()

    def train(self, manager: MPIManager) -> Mapping[str, Any] | None:
        """Run the training and return its history on the first rank. Every error is raised as an NnloError."""
        with _fail_trial():
            return manager.train()

    @property
    def is_first(self) -> bool:
        """Whether this is the first rank of the trainings."""
        return True

    @property
    def has_lost_rank(self) -> bool:
        """Whether a rank has died."""
        return False

    def shrink_to(self, ranks: int) -> None:
        """Continue without ranks that have died, if only so many are left. All of those call this."""


@contextmanager
def _fail_trial() -> Iterator[None]:
    """Turn errors that are not of this library into TrialFailed."""
    try:
        yield
    except NnloError:
        raise
    except (Exception, SystemExit) as error:
        raise TrialFailed(describe_with_location(error)) from error


@dataclass(eq=False)
class ManagerTrainer(TrialTrainer):
    """Trains each trial on all ranks of a block, and keeps its checkpoints in a subfolder of `folder`, if given."""

    runner: TrainingRunner
    objective: FigureOfMerit
    folder: Path | None
    only_pt: bool = False  # that of `pack_weights`

    async def train(
        self, group: Transport, assignment: TrialAssignment, link: DispatcherLink | None
    ) -> tuple[TrialOutcome | None, WeightsSerializer | None]:
        checkpoints = self.folder and trial_folder(self.folder, assignment.number)
        objective = replace(self.objective, rank_by=assignment.rank_by)
        try:
            with interrupt_hangs(assignment.seconds):
                manager = self.runner.build_manager(assignment.parameters, checkpoints, TimeLimit(assignment.seconds))
                if not manager.job.config.training.restore_best_weights:  # `rank_by` chooses a trial's weights
                    manager.callbacks = [one for one in manager.callbacks if not isinstance(one, BestWeightsRestorer)]
                callback = ReportingCallback(link, objective, assignment.reported_epochs) if link else None
                manager.callbacks += [callback] if callback else []
                self.runner.train(manager)
        except Finished:  # an earlier job was killed between the end of this training and its line in the journal
            # The weights of the finished training are not available, so the trial begins again.
            if link and checkpoints is not None:
                shutil.rmtree(checkpoints, ignore_errors=True)
            await all_gather_object(group, None)
            return await self.train(group, assignment, link)
        except PeerLost as lost:  # its peer is a rank within the block, not within the search
            raise PeerLost(group.peers[0], f"a block cannot do without its master ({lost.reason})") from lost
        except Preempted:
            return TrialOutcome(Status.RUNNING, reason=manager.signals.caught or "a signal"), None
        except NnloError as error:
            if self.runner.has_lost_rank:
                return TrialOutcome(Status.RUNNING), None
            return TrialOutcome(Status.FAILED, reason=str(error)), None
        if link is None or callback is None:
            return None, None
        return _conclude(manager, callback, link.verdict, objective, self.only_pt)

    def release(self) -> None:
        self.runner.release()

    async def drop_lost_ranks(self, group: Transport) -> None:
        self.runner.shrink_to(len(await all_gather_object(group, None)))


def _conclude(
    manager: MPIManager, callback: ReportingCallback, verdict: EpochVerdict, objective: FigureOfMerit, only_pt: bool
) -> tuple[TrialOutcome, WeightsSerializer | None]:
    """The outcome and the weights of a training that has ended without an error."""
    history = manager.history
    assert history is not None and manager.model is not None
    is_complete = history["outcome"] == "done"
    ranked = callback.reported
    epochs = [measure_epoch(entry, manager.model, objective) for entry in history["epochs"]]
    if is_complete and verdict.decision is not EpochDecision.CONTINUE:
        # The verdict came after the end, so it is void, and the epochs since then have not been reported.
        outcome = TrialOutcome(Status.DONE, metrics=objective.ranked_metrics(epochs))
        outcome = outcome.with_epochs(map(objective.values_of, epochs))
        ranked = callback.ranked
    elif verdict.decision is EpochDecision.INTERRUPT:
        return TrialOutcome(Status.RUNNING, reason=verdict.reason), None
    elif history.get("stop_reason") == TIMED_OUT:
        outcome = TrialOutcome(Status.PRUNED, reason=TIMED_OUT)
    else:
        outcome = TrialOutcome(STATUS_AFTER[verdict.decision], reason=verdict.reason)
    if (restored := objective.find_restored(history["epochs"])) is not None:
        outcome = replace(outcome, figure=objective.value_of(epochs[restored]), metrics=epochs[restored])
        return outcome, partial(pack_weights, manager.model, None, only_pt)
    if objective.rank_by == BEST and ranked.state is not None:
        # Epochs that were trained again may differ from their reports.
        matching = (metrics for metrics in epochs if objective.values_of(metrics) == ranked.values)
        outcome = replace(outcome, figure=ranked.values[0], metrics=objective.ranked_metrics(matching))
    elif is_complete:
        return outcome, partial(pack_weights, manager.model, None, only_pt)
    return outcome, partial(pack_weights, manager.model, ranked.state, only_pt)
