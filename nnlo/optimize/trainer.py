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
from nnlo.comm.mpi.world import MpiWorld, drive
from nnlo.errors import Finished, NnloError, PeerLost, Preempted, TrialFailed, located
from nnlo.manager import MPIManager
from nnlo.optimize.block import CoordinatorLink, Trainer, Weights
from nnlo.optimize.files import folder_of
from nnlo.optimize.objective import FigureOfMerit
from nnlo.optimize.protocol import EpochDecision, Outcome, Verdict, Work, packed_weights
from nnlo.optimize.trial import Parameters, Status
from nnlo.training.callbacks import Callback, Logs
from nnlo.training.config.checkpoint import AUTO
from nnlo.training.signals import Signals

#: `build(comm, parameters, **options)` returns the manager of one training on the ranks of `comm`. The options are
#: arguments for the manager: checkpoint and restore if checkpoints are kept, train_split for cross-validation.
Build = Callable[..., MPIManager]
#: Seconds between checks within an epoch for a new verdict from the coordinator.
LOOKS = 0.05
STATUS = {EpochDecision.ON: Status.DONE, EpochDecision.REST: Status.RESTING, EpochDecision.STOP: Status.PRUNED}


class Asks(Callback):
    """Reports each epoch's figure of merit to the coordinator, and ends the training if its verdict says so.

    known: the number of epochs that were reported before the training was resumed.
    """

    retells = True

    def __init__(self, talk: CoordinatorLink, figure: FigureOfMerit, known: int) -> None:
        self._talk, self._figure, self._known = talk, figure, known
        self._looked, self._measured = 0.0, b""

    def check(self, measured: Collection[str]) -> None:
        self._figure.check(measured)

    def on_epoch_end(self, epoch: int, logs: Logs) -> None:
        if epoch >= self._known:
            verdict = drive(self._talk.epoch(epoch + 1, self._figure.value_of(logs)))
            if verdict.say in (EpochDecision.REST, EpochDecision.STOP):
                self._measured = packed_weights(self.manager.model)
            self._obey(verdict)

    def on_train_batch_end(self, batch: int, logs: Logs) -> None:
        if time.monotonic() - self._looked > LOOKS:
            self._obey(drive(self._talk.asked()))
            self._looked = time.monotonic()

    def weights(self, last: nn.Module) -> bytes:
        """The weights that the last figure was measured with, serialised; `last`: those at the end of the training."""
        return self._measured or packed_weights(last)

    def _obey(self, verdict: Verdict) -> None:
        if verdict.say is EpochDecision.LEAVE:
            self.manager.signals.caught = verdict.reason
        if verdict.say is not EpochDecision.ON and not self.manager.stop_at_once:
            self.manager.stop(verdict.reason or f"it {verdict.say}s", at_once=True)


class Group:
    """The ranks of `comm`, which run one training after another; an error ends only the current one."""

    def __init__(self, comm: Any, build: Build, signals: Signals) -> None:
        self.comm, self._build, self._signals = comm, build, signals
        self._world = TrialWorld(comm)

    def manager(self, parameters: Parameters, checkpoints: Path | None, **options: Any) -> MPIManager:
        """Build a training's manager; all ranks call this. Raises TrialFailed on all ranks if `build` fails on one."""
        kept = {} if checkpoints is None else {"checkpoint": checkpoints, "restore": AUTO}
        manager = self._world.everywhere(
            lambda: self._build(self.comm, parameters, **kept, **options), MPIManager.close
        )
        manager.signals = Signals(self._signals)
        if isinstance(manager.world, MpiWorld):
            self._world.spin, self._world.transport = manager.world.spin, manager.world.transport
            manager.world = self._world
        return manager

    def train(self, manager: MPIManager) -> Mapping[str, Any] | None:
        """Run the training and return its history on the first rank. Every error is raised as an NnloError."""
        try:
            return manager.train()
        except NnloError:
            raise
        except (Exception, SystemExit) as error:
            raise TrialFailed(located(error)) from error

    @property
    def lost(self) -> bool:
        """Whether a rank has died."""
        return self._world.lost

    def shrink(self) -> None:
        """Continue with the remaining ranks, all of which call this."""
        self.comm = self.comm.Shrink()
        self._world = TrialWorld(self.comm)


class ManagerTrainer(Trainer):
    """Trains each trial on all ranks of a block, and keeps its checkpoints in a subfolder of `folder`, if given."""

    def __init__(self, group: Group, figure: FigureOfMerit, folder: Path | None) -> None:
        self._group, self._figure, self._folder = group, figure, folder

    async def train(
        self, group: Transport, work: Work, talk: CoordinatorLink | None
    ) -> tuple[Outcome | None, Weights | None]:
        checkpoints = self._folder and folder_of(self._folder, work.number)
        try:
            manager = self._group.manager(work.parameters, checkpoints)
            asks = Asks(talk, self._figure, work.known) if talk else None
            manager.callbacks += [asks] if asks else []
            self._group.train(manager)
        except Finished:  # an earlier job was killed between the end of this training and the record of its result
            return await self._anew(group, work, talk, checkpoints)
        except PeerLost as lost:  # its peer is a rank within the block, not within the search
            raise PeerLost(group.peers[0], f"a block cannot do without its master ({lost.reason})") from lost
        except Preempted:
            return Outcome(Status.RUNNING, reason=manager.signals.caught or "a signal"), None
        except NnloError as error:
            return Outcome(Status.RUNNING) if self._group.lost else Outcome(Status.FAILED, reason=str(error)), None
        if talk is None or asks is None:
            return None, None
        verdict, history, model = talk.last, manager.history, manager.model
        if history and history["outcome"] == "done" and verdict.say is not EpochDecision.ON:
            # The verdict came after the end, so it is void, and the epochs since then have not been reported.
            figures = tuple(map(self._figure.value_of, history["epochs"]))
            return Outcome(Status.DONE, figures=figures), model and partial(packed_weights, model)
        if verdict.say is EpochDecision.LEAVE:
            return Outcome(Status.RUNNING, reason=verdict.reason), None
        return Outcome(STATUS[verdict.say], reason=verdict.reason), model and partial(asks.weights, model)

    async def _anew(
        self, group: Transport, work: Work, talk: CoordinatorLink | None, checkpoints: Path | None
    ) -> tuple[Outcome | None, Weights | None]:
        """Train the trial again from the beginning, since the weights of the finished training are not available."""
        if talk and checkpoints is not None:
            shutil.rmtree(checkpoints, ignore_errors=True)
        await all_gather_object(group, None)
        return await self.train(group, work, talk)

    async def mend(self, group: Transport) -> None:
        if len(await all_gather_object(group, None)) < self._group.comm.size:
            self._group.shrink()
