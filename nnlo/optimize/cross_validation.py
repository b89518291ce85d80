"""Cross-validated trials: the ranks of a block train the folds of a trial, in parallel if there are enough ranks.

K-fold cross-validation of a trial: K trainings, each validated on a different one of K parts of all data.

The parts consist of samples (see `nnlo.data.fold.Fold`) or, for data that generate their own batches, of whole files.
"""

from __future__ import annotations

import math
import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean, pstdev
from typing import Any

import numpy as np

from nnlo.comm.agreement import all_gather_object
from nnlo.comm.base import Transport
from nnlo.comm.mpi.world import drive
from nnlo.data.fold import Fold
from nnlo.data.lists import FileList, file_list
from nnlo.errors import Finished, NnloError, OptionsError, PeerLost, Preempted
from nnlo.optimize.block import CoordinatorLink, Trainer, Weights
from nnlo.optimize.files import folder_of
from nnlo.optimize.objective import FigureOfMerit
from nnlo.optimize.protocol import Outcome, Work
from nnlo.optimize.trainer import Build, Group
from nnlo.optimize.trial import Status
from nnlo.topology.blocks import LEAST
from nnlo.training.callbacks import Callback, Logs
from nnlo.training.checkpoint.contents import RECORD
from nnlo.training.checkpoint.store import newest
from nnlo.training.signals import Signals


@dataclass(frozen=True)
class FileFold:
    """The files on which one fold trains and validates, in the order in which they were listed."""

    trains: tuple[str, ...]
    validates: tuple[str, ...]


@dataclass(frozen=True)
class FoldGroup:
    """Ranks of a block that train together, and the folds that they train one after another."""

    ranks: tuple[int, ...]
    folds: tuple[int, ...]


def pooled(train_list: FileList, val_list: FileList) -> list[str]:
    """The files of both lists without duplicates, so that each file is in exactly one validation part."""
    both = file_list(train_list, "--train-data") + file_list(val_list, "--val-data")
    found: dict[str, str] = {}
    for file in both:
        found.setdefault(os.path.realpath(file), file)
    return list(found.values())


def file_folds(files: Sequence[str], folds: int, seed: int) -> list[FileFold]:
    """Split the files at random into parts that differ by at most one file. Raises OptionsError for too few files."""
    if folds > len(files):
        raise OptionsError(
            f"--n-fold {folds}: there are {len(files)} files in all, and each fold needs one: list more "
            "files, or give --fold-by samples"
        )
    order = np.random.default_rng(seed).permutation(len(files))
    held = [set(order[fold::folds]) for fold in range(folds)]
    return [
        FileFold(
            tuple(file for place, file in enumerate(files) if place not in part),
            tuple(file for place, file in enumerate(files) if place in part),
        )
        for part in held
    ]


def fold_groups(ranks: Sequence[int], folds: int) -> list[FoldGroup]:
    """Divide consecutive ranks into one group per fold, or fewer, so that each has a master and a worker.

    If ranks or folds cannot be divided evenly, the first groups get one more.
    """
    groups = max(1, min(folds, len(ranks) // LEAST))
    return [
        FoldGroup(tuple(some), tuple(parts))
        for some, parts in zip(even_parts(ranks, groups), even_parts(range(folds), groups), strict=True)
    ]


def even_parts(items: Sequence[int], parts: int) -> list[Sequence[int]]:
    """Split `items` into consecutive parts; the first ones have one item more if they cannot be equal."""
    size, longer = divmod(len(items), parts)
    ends = [(place + 1) * size + min(place + 1, longer) for place in range(parts)]
    return [items[begin:end] for begin, end in zip([0, *ends], ends, strict=False)]


def scored(figures: Sequence[float]) -> tuple[float, float]:
    """The mean and the population standard deviation of the folds' figures.

    Both are NaN if the figure of any fold is not finite; the trial has then failed.
    """
    if not all(map(math.isfinite, figures)):
        return math.nan, math.nan
    return fmean(figures), pstdev(figures)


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
