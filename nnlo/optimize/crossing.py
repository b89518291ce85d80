"""Cross-validated trials: the ranks of a block train the folds of a trial, in parallel if there are enough ranks."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from nnlo.comm.agreement import all_gather_object
from nnlo.comm.base import Transport
from nnlo.comm.mpi_world import drive
from nnlo.data.fold import Fold
from nnlo.errors import Finished, NnloError, PeerLost, Preempted
from nnlo.optimize.block import CoordinatorLink, Trainer, Weights
from nnlo.optimize.files import folder_of
from nnlo.optimize.folds import FoldGroup, fold_groups, scored
from nnlo.optimize.objective import FigureOfMerit
from nnlo.optimize.trainer import Build, Group
from nnlo.optimize.trial import Status
from nnlo.optimize.work import Outcome, Work
from nnlo.training.callbacks import Callback, Logs
from nnlo.training.checkpoint.contents import RECORD
from nnlo.training.checkpoint.store import newest
from nnlo.training.signals import Signals

#: The result of a fold: its figure of merit after each epoch, the reason why it failed, or None if it was interrupted.
Found = list[float] | str | None


class Advances(Callback):
    """Tells the coordinator after each epoch of a fold that the trial gets on."""

    def __init__(self, talk: CoordinatorLink) -> None:
        self._talk = talk

    def on_epoch_end(self, epoch: int, logs: Logs) -> None:
        drive(self._talk.advances())


class FoldTrainer(Trainer):
    """Trains the `folds` of each trial on the ranks of a block, `comm`. Their weights are not kept."""

    def __init__(
        self, comm: Any, folds: int, build: Build, figure: FigureOfMerit, folder: Path | None, signals: Signals
    ) -> None:
        mine = group_of(comm.rank, comm.size, folds)
        self._folds, self._mine, self._figure, self._folder = folds, mine.folds, figure, folder
        self._group = Group(comm.Split(mine.ranks[0], comm.rank), build, signals)

    async def train(
        self, group: Transport, work: Work, talk: CoordinatorLink | None
    ) -> tuple[Outcome | None, Weights | None]:
        """Train all folds. Raises PeerLost on all remaining ranks if one has died, since folds need every rank."""
        found, lost = dict[int, Found](), False
        try:
            found = {fold: self._trained(work, fold, talk) for fold in self._mine}
        except PeerLost:
            lost = True
        told = await all_gather_object(group, [found if self._group.comm.rank == 0 else {}, lost or self._group.lost])
        if len(told) < group.size or any(lost for _, lost in told):
            raise PeerLost(group.peers[0], "folds need all ranks of a block, and one has died")
        known = {int(fold): what for some, _ in told for fold, what in some.items()}
        return (outcome_of([known[fold] for fold in range(self._folds)]) if talk else None), None

    def _trained(self, work: Work, fold: int, talk: CoordinatorLink | None) -> Found:
        checkpoints = self._folder and folder_of(self._folder, work.number) / f"fold-{fold}"
        try:
            manager = self._group.manager(work.parameters, checkpoints, train_split=Fold(fold, self._folds))
            manager.callbacks += [Advances(talk)] if talk else []
            history = self._group.train(manager)
        except Finished:
            history = kept_history(checkpoints)
        except PeerLost:
            raise
        except Preempted:
            return None
        except NnloError as error:
            return f"fold {fold}: {error}"
        return [self._figure.value_of(entry) for entry in history["epochs"]] if history else []


def kept_history(checkpoints: Path | None) -> Mapping[str, Any] | None:
    """The history of a fold that an earlier job has trained to its end, from its last checkpoint."""
    saved = newest(checkpoints) if checkpoints is not None else None
    found: dict[str, Any] | None = saved.tree(RECORD)["history"] if saved else None
    return found


def group_of(rank: int, ranks: int, folds: int) -> FoldGroup:
    """The group that this rank belongs to."""
    return next(group for group in fold_groups(range(ranks), folds) if rank in group.ranks)


def outcome_of(found: Sequence[Found]) -> Outcome:
    """The outcome of a trial from the results of its folds; its figure of merit is the mean of theirs."""
    if None in found:
        return Outcome(Status.RUNNING, reason="a signal")
    curves = [one for one in found if isinstance(one, list)]
    if reasons := [one for one in found if isinstance(one, str)]:
        return Outcome(Status.FAILED, reason="; ".join(reasons))
    last = [curve[-1] if curve else math.nan for curve in curves]
    mean, spread = scored(last)
    means = [scored(figures)[0] for figures in zip(*curves, strict=False)]
    return Outcome(Status.DONE, mean, spread, tuple(last), figures=tuple(means))
