"""Trains trials over MPI: each is an ordinary training by an `MPIManager` on the communicator of its block."""

from __future__ import annotations

import shutil
import time
from collections.abc import Callable, Collection, Mapping
from functools import partial
from pathlib import Path
from typing import Any

from torch import nn

from nnlo.comm.agreement import all_gather_object
from nnlo.comm.base import Transport
from nnlo.comm.mpi.trial_world import TrialWorld
from nnlo.comm.mpi.world import MpiWorld, run_coroutine
from nnlo.errors import Finished, NnloError, PeerLost, Preempted, TrialFailed, describe_with_location
from nnlo.manager import MPIManager
from nnlo.optimize.block import DispatcherLink, TrialTrainer, WeightsSerializer
from nnlo.optimize.files import trial_folder
from nnlo.optimize.objective import FigureOfMerit
from nnlo.optimize.protocol import EpochDecision, EpochVerdict, TrialAssignment, TrialOutcome, pack_weights
from nnlo.optimize.trial import Parameters, Status
from nnlo.training.callbacks import Callback, Logs
from nnlo.training.config.checkpoint import AUTO
from nnlo.training.signals import SignalCatcher

#: `build(comm, parameters, **options)` returns the manager of one training on the ranks of `comm`. The options are
#: arguments for the manager: checkpoint and restore if checkpoints are kept, train_split for cross-validation.
ManagerFactory = Callable[..., MPIManager]
#: Seconds between checks within an epoch for a new verdict from the dispatcher.
POLL_SECONDS = 0.05
STATUS_AFTER = {
    EpochDecision.CONTINUE: Status.DONE,
    EpochDecision.PAUSE: Status.RESTING,
    EpochDecision.STOP: Status.PRUNED,
}


class ReportingCallback(Callback):
    """Reports each epoch's metric value to the dispatcher, and ends the training if the verdict says so.

    `reported_epochs` is the number of epochs that were reported before the training was resumed.
    """

    retells = True

    def __init__(self, link: DispatcherLink, objective: FigureOfMerit, known: int) -> None:
        self._link = link
        self._objective = objective
        self._reported_epochs = known
        self._last_poll = 0.0
        self._validated_weights = b""

    def check(self, measured: Collection[str]) -> None:
        self._objective.check(measured)

    def on_epoch_end(self, epoch: int, logs: Logs) -> None:
        if epoch >= self._reported_epochs:
            verdict = run_coroutine(self._link.report_epoch(epoch + 1, self._objective.value_of(logs)))
            if verdict.decision in (EpochDecision.PAUSE, EpochDecision.STOP):
                self._validated_weights = pack_weights(self.manager.model)
            self._apply(verdict)

    def on_train_batch_end(self, batch: int, logs: Logs) -> None:
        if time.monotonic() - self._last_poll > POLL_SECONDS:
            self._apply(run_coroutine(self._link.poll_verdict()))
            self._last_poll = time.monotonic()

    def weights(self, model: nn.Module) -> bytes:
        """Serialise the weights that the last metric value was measured with; by default those of `model`."""
        return self._validated_weights or pack_weights(model)

    def _apply(self, verdict: EpochVerdict) -> None:
        if verdict.decision is EpochDecision.INTERRUPT:
            self.manager.signals.caught = verdict.reason
        if verdict.decision is not EpochDecision.CONTINUE and not self.manager.stop_at_once:
            self.manager.stop(verdict.reason or f"it {verdict.decision}s", at_once=True)


class TrainingRunner:
    """Runs one training after another on the ranks of `comm`; an error ends only the current one."""

    def __init__(self, comm: Any, build: ManagerFactory, signals: SignalCatcher) -> None:
        self.comm = comm
        self._build = build
        self._signals = signals
        self._world = TrialWorld(comm)

    def build_manager(self, parameters: Parameters, checkpoints: Path | None, **options: Any) -> MPIManager:
        """Build a training's manager; all ranks call this. Raises TrialFailed on all ranks if `build` fails on one."""
        checkpointing = {} if checkpoints is None else {"checkpoint": checkpoints, "restore": AUTO}
        manager = self._world.run_on_all(
            lambda: self._build(self.comm, parameters, **checkpointing, **options), MPIManager.close
        )
        manager.signals = SignalCatcher(self._signals)
        if isinstance(manager.world, MpiWorld):
            self._world.spin = manager.world.spin
            self._world.transport = manager.world.transport
            manager.world = self._world
        return manager

    def train(self, manager: MPIManager) -> Mapping[str, Any] | None:
        """Run the training and return its history on the first rank. Every error is raised as an NnloError."""
        try:
            return manager.train()
        except NnloError:
            raise
        except (Exception, SystemExit) as error:
            raise TrialFailed(describe_with_location(error)) from error

    @property
    def has_lost_rank(self) -> bool:
        """Whether a rank has died."""
        return self._world.has_lost_ranks

    def shrink(self) -> None:
        """Continue with the remaining ranks, all of which call this."""
        self.comm = self.comm.Shrink()
        self._world = TrialWorld(self.comm)


class ManagerTrainer(TrialTrainer):
    """Trains each trial on all ranks of a block, and keeps its checkpoints in a subfolder of `folder`, if given."""

    def __init__(self, runner: TrainingRunner, objective: FigureOfMerit, folder: Path | None) -> None:
        self._runner = runner
        self._objective = objective
        self._folder = folder

    async def train(
        self, group: Transport, assignment: TrialAssignment, link: DispatcherLink | None
    ) -> tuple[TrialOutcome | None, WeightsSerializer | None]:
        checkpoints = self._folder and trial_folder(self._folder, assignment.number)
        try:
            manager = self._runner.build_manager(assignment.parameters, checkpoints)
            callback = ReportingCallback(link, self._objective, assignment.reported_epochs) if link else None
            manager.callbacks += [callback] if callback else []
            self._runner.train(manager)
        except (
            Finished
        ):  # an earlier job was killed between the end of this training and the journal entry of its result
            return await self._train_from_scratch(group, assignment, link, checkpoints)
        except PeerLost as lost:  # its peer is a rank within the block, not within the search
            raise PeerLost(group.peers[0], f"a block cannot do without its master ({lost.reason})") from lost
        except Preempted:
            return TrialOutcome(Status.RUNNING, reason=manager.signals.caught or "a signal"), None
        except NnloError as error:
            if self._runner.has_lost_rank:
                return TrialOutcome(Status.RUNNING), None
            return TrialOutcome(Status.FAILED, reason=str(error)), None
        if link is None or callback is None:
            return None, None
        verdict = link.verdict
        history = manager.history
        model = manager.model
        if history and history["outcome"] == "done" and verdict.decision is not EpochDecision.CONTINUE:
            # The verdict came after the end, so it is void, and the epochs since then have not been reported.
            values = tuple(map(self._objective.value_of, history["epochs"]))
            return TrialOutcome(Status.DONE, figures=values), model and partial(pack_weights, model)
        if verdict.decision is EpochDecision.INTERRUPT:
            return TrialOutcome(Status.RUNNING, reason=verdict.reason), None
        return TrialOutcome(STATUS_AFTER[verdict.decision], reason=verdict.reason), model and partial(
            callback.weights, model
        )

    async def _train_from_scratch(
        self, group: Transport, assignment: TrialAssignment, link: DispatcherLink | None, checkpoints: Path | None
    ) -> tuple[TrialOutcome | None, WeightsSerializer | None]:
        """Train the trial again from the beginning, since the weights of the finished training are not available."""
        if link and checkpoints is not None:
            shutil.rmtree(checkpoints, ignore_errors=True)
        await all_gather_object(group, None)
        return await self.train(group, assignment, link)

    async def drop_lost_ranks(self, group: Transport) -> None:
        if len(await all_gather_object(group, None)) < self._runner.comm.size:
            self._runner.shrink()
