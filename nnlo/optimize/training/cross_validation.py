"""K-fold cross-validation: each trial is trained K times, and validated on a different part of the data each time.

The parts consist of samples (see `nnlo.data.fold.Fold`) or, for data that generate their own batches, of whole files.
The ranks of a block train the folds in parallel if there are enough of them.
"""

from __future__ import annotations

import math
import os
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import fmean, pstdev
from typing import Any, TypedDict

import numpy as np

from nnlo.checkpoint.state import RunRecord, load_callback_states
from nnlo.checkpoint.store import RECORD_FILE, find_latest_checkpoint
from nnlo.comm.agreement import all_gather_object
from nnlo.comm.base import Transport
from nnlo.data.cut import SampleSizes
from nnlo.data.fold import STRATIFIED_FLAG, Fold, StratifiedFold
from nnlo.data.lists import FileList, resolve_files
from nnlo.data.scheduler import even_share
from nnlo.errors import Finished, NnloError, OptionsError, PeerLost, Preempted
from nnlo.manager.checks import check_split
from nnlo.optimize.arguments import SearchArguments
from nnlo.optimize.files import trial_folder
from nnlo.optimize.objective import PARAMETERS, FigureOfMerit
from nnlo.optimize.protocol import PackedWeights, TrialAssignment, TrialOutcome, pack_weights
from nnlo.optimize.training.block import DispatcherLink, TrialTrainer, WeightsSerializer
from nnlo.optimize.training.callbacks import FoldProgressCallback, ParameterCounter, TimeLimit, WeightKeeper
from nnlo.optimize.training.trainer import TrainingRunner
from nnlo.optimize.trial import TIMED_OUT, Metrics, Status
from nnlo.options import build_options
from nnlo.resolve.training import ResolvedConfig
from nnlo.runtime.scoped import collect_now
from nnlo.runtime.watchdog import interrupt_hangs
from nnlo.topology import Topology
from nnlo.training.config.reading import DataLoadingArguments


@dataclass(frozen=True)
class FileFold:
    """The files on which one fold trains and validates, in the order in which they were listed."""

    train_files: tuple[str, ...]
    val_files: tuple[str, ...]


@dataclass(frozen=True)
class FoldGroup:
    """Ranks of a block that train together, and the folds that they train one after another."""

    ranks: tuple[int, ...]
    folds: tuple[int, ...]


def pool_files(train_list: FileList, val_list: FileList) -> list[str]:
    """The files of both lists without duplicates, so that each file is in exactly one validation part."""
    files = resolve_files(train_list, "--train-data") + resolve_files(val_list, "--val-data")
    by_real_path: dict[str, str] = {}
    for file in files:
        by_real_path.setdefault(os.path.realpath(file), file)
    return list(by_real_path.values())


def file_folds(files: Sequence[str], folds: int, seed: int) -> list[FileFold]:
    """Split the files at random into parts that differ by at most one file. Raises OptionsError for too few files."""
    if folds > len(files):
        raise OptionsError(
            f"--n-fold {folds}: there are {len(files)} files in all, and each fold needs a file: list more "
            "files, or give --fold-by samples"
        )
    order = np.random.default_rng(seed).permutation(len(files))
    held_out = [set(order[fold::folds]) for fold in range(folds)]
    return [
        FileFold(
            tuple(file for index, file in enumerate(files) if index not in part),
            tuple(file for index, file in enumerate(files) if index in part),
        )
        for part in held_out
    ]


#: Gives the roles of so many ranks in one training, or raises OptionsError.
TopologyFactory = Callable[[int], Topology]


def fold_groups(ranks: Sequence[int], folds: int, topology: TopologyFactory = Topology.of) -> list[FoldGroup]:
    """Divide consecutive ranks into one group per fold, or fewer, so that each can take the roles of a training.

    If ranks or folds cannot be divided evenly, the first groups get one more.
    """
    groups = _count_groups(len(ranks), folds, topology)
    result = []
    for number in range(groups):
        first, stop = even_share(len(ranks), number, groups)
        own_folds = range(*even_share(folds, number, groups))
        result.append(FoldGroup(tuple(ranks[first:stop]), tuple(own_folds)))
    return result


def _count_groups(ranks: int, folds: int, topology: TopologyFactory) -> int:
    for groups in range(min(folds, ranks // Topology.least(masters=1, processes=1)), 1, -1):
        with suppress(OptionsError):
            for size in (ranks // groups, math.ceil(ranks / groups)):
                topology(size)
            return groups
    return 1


def mean_and_spread(values: Sequence[float]) -> tuple[float, float]:
    """The mean and the population standard deviation of the folds' metric values; NaN if any is not finite."""
    if not all(map(math.isfinite, values)):
        return math.nan, math.nan
    return fmean(values), pstdev(values)


class FoldMetrics(TypedDict):
    """The metrics of a fold after each epoch, and the position of the epoch that a callback has restored, if any."""

    epochs: list[Metrics]
    restored: int | None


#: The result of a fold: its metrics, why it failed or timed out, or None if it was interrupted.
FoldResult = FoldMetrics | str | None


@dataclass(eq=False)
class FoldTrainer(TrialTrainer):
    """Trains the folds of each trial on the ranks of a block. The weights of a trial are those of its first fold.

    Args:
        runner: Trains on this rank's group.
        own_folds: The folds that this group trains.
        folder: Where trials keep their checkpoints; None for nowhere.
        only_pt: That of `pack_weights`.
    """

    runner: TrainingRunner
    own_folds: Sequence[int]
    folds: int
    objective: FigureOfMerit
    folder: Path | None
    only_pt: bool

    async def train(
        self, group: Transport, assignment: TrialAssignment, link: DispatcherLink | None
    ) -> tuple[TrialOutcome | None, WeightsSerializer | None]:
        """Train all folds. Raises PeerLost on all remaining ranks if one has died, since folds need every rank."""
        self.objective = replace(self.objective, rank_by=assignment.rank_by)
        self._weights: PackedWeights = {}
        limit = TimeLimit(assignment.seconds)
        try:
            with interrupt_hangs(assignment.seconds):
                own_results = {fold: self._train_fold(assignment, fold, link, limit) for fold in self.own_folds}
            has_lost_rank = self.runner.has_lost_rank
        except PeerLost:
            own_results = {}
            has_lost_rank = True
        reports = await all_gather_object(group, [own_results if self.runner.is_first else {}, has_lost_rank])
        if len(reports) < group.size or any(lost for _, lost in reports):
            raise PeerLost(group.peers[0], "folds need all ranks of a block, and one has died")
        results = {int(fold): result for by_fold, _ in reports for fold, result in by_fold.items()}
        if link is None:
            return None, None
        outcome = _combine_folds([results[fold] for fold in range(self.folds)], self.objective)
        return outcome, (lambda: self._weights) if self._weights else None

    def release(self) -> None:
        self._weights = {}
        self.runner.release()

    def _train_fold(
        self, assignment: TrialAssignment, fold: int, link: DispatcherLink | None, limit: TimeLimit
    ) -> FoldResult:
        if fold != self.own_folds[0]:
            self.runner.release()
            collect_now()
        checkpoints = self.folder and trial_folder(self.folder, assignment.number) / f"fold-{fold}"
        keepers = [WeightKeeper(self.objective)] if link and fold == 0 else []
        counter = ParameterCounter()
        counters = [counter] if self.runner.is_first and PARAMETERS in self.objective.names else []
        try:
            split = Fold(fold, self.folds)
            manager = self.runner.build_manager(assignment.parameters, checkpoints, limit, train_split=split)
            manager.callbacks += [FoldProgressCallback(link), *keepers] if link else []
            manager.callbacks += counters
            history = self.runner.train(manager)
        except Finished:  # an earlier job has trained this fold to its end
            history = None
            if checkpoints is not None and (checkpoint := find_latest_checkpoint(checkpoints)) is not None:
                record = RunRecord(checkpoint.read_tree(RECORD_FILE))
                load_callback_states([*keepers, *counters], record)
                history = record.history
        except PeerLost:
            raise
        except Preempted:
            return None
        except NnloError as error:
            return f"fold {fold}: {error}"
        if not history:
            return FoldMetrics(epochs=[], restored=None)
        if history.get("stop_reason") == TIMED_OUT:
            return TIMED_OUT
        if keepers and keepers[0].ranked.state is not None:
            self._weights = pack_weights(manager.model, keepers[0].ranked.state, self.only_pt)
        epochs: list[Metrics] = [self.objective.metrics_of(entry, counter.count) for entry in history["epochs"]]
        return FoldMetrics(epochs=epochs, restored=self.objective.find_restored(history["epochs"]))


def fold_group_of(rank: int, ranks: int, folds: int, topology: TopologyFactory) -> FoldGroup:
    """The group that this rank belongs to."""
    return next(group for group in fold_groups(range(ranks), folds, topology) if rank in group.ranks)


def _combine_folds(results: Sequence[FoldResult], objective: FigureOfMerit) -> TrialOutcome:
    """Combine the results of a trial's folds; its values are the means of theirs."""
    if None in results:
        return TrialOutcome(Status.RUNNING, reason="a signal")
    if reasons := [result for result in results if isinstance(result, str) and result != TIMED_OUT]:
        return TrialOutcome(Status.FAILED, reason="; ".join(reasons))
    if TIMED_OUT in results:
        return TrialOutcome(Status.PRUNED, reason=TIMED_OUT)
    folds = [result for result in results if isinstance(result, dict)]
    curves = [list(map(objective.values_of, fold["epochs"])) for fold in folds]
    candidates = [fold["epochs"] if fold["restored"] is None else [fold["epochs"][fold["restored"]]] for fold in folds]
    ranked = [objective.ranked_values(list(map(objective.values_of, epochs)))[0] for epochs in candidates]
    mean, spread = mean_and_spread(ranked)
    by_epoch = zip(*curves, strict=False)
    means = [tuple(mean_and_spread(values)[0] for values in zip(*epoch, strict=True)) for epoch in by_epoch]
    by_fold = [objective.ranked_metrics(epochs) for epochs in candidates]
    metrics = {name: mean_and_spread([fold.get(name, math.nan) for fold in by_fold])[0] for name in by_fold[0]}
    outcome = TrialOutcome(Status.DONE, mean, spread, tuple(ranked), metrics=metrics).with_epochs(means)
    reason = _describe_missing_values(candidates, objective)
    if reason is None or objective.lacks_validation(metrics):
        return outcome
    return replace(outcome, status=Status.FAILED, figure=None, reason=reason)


def _describe_missing_values(folds: Sequence[Sequence[Metrics]], objective: FigureOfMerit) -> str | None:
    """Name the folds in which an objective is not finite, given their epochs that may count; None if there are none."""
    folds_by_name: dict[str, list[str]] = {}
    for number, epochs in enumerate(folds):
        curve = list(map(objective.values_of, epochs))
        if not curve or all(map(math.isfinite, objective.ranked_values(curve))):
            continue
        for name, value in objective.name_values(curve[-1]).items():
            if not math.isfinite(value):
                folds_by_name.setdefault(name, []).append(f"fold {number}")
    if not folds_by_name:
        return None
    name, places = next(iter(folds_by_name.items()))
    return (
        f"its {name} is not finite in {', '.join(places)}: if a fold lacks a class, give {STRATIFIED_FLAG}, "
        "with no more folds than the rarest class has samples"
    )


def check_fold_data(search: SearchArguments, resolved: ResolvedConfig, options: Mapping[str, Any]) -> None:
    """Raises OptionsError if the data cannot be split as the options ask."""
    train_split = build_options(DataLoadingArguments, options).train_split
    if search.n_fold > 1 and train_split is not None:
        raise OptionsError("--n-fold splits the data by itself: drop --train-split")
    check_split(train_split, resolved.val_list, resolved.val_set)
    if search.fold_by == "files" and resolved.train_list is None:
        raise OptionsError("--fold-by files: get_datasets() returns no files: give --fold-by samples")
    if search.fold_by == "files":
        _split_files(search, resolved)


def choose_fold_data(search: SearchArguments, resolved: ResolvedConfig, fold: Fold, sizes: Any) -> dict[str, Any]:
    """The training and validation data of a fold, as arguments of its manager. `sizes` is the option sample_sizes."""
    if search.fold_by == "files":
        files = _split_files(search, resolved)[fold.number]
        chosen = {"train_list": list(files.train_files), "val_list": list(files.val_files), "train_split": None}
        if isinstance(sizes, str | None):
            return chosen
        trains_on = dict.fromkeys(_pool_files(resolved), True) | dict.fromkeys(files.val_files, False)
        return {**chosen, "sample_sizes": replace(SampleSizes.of(sizes), files=trains_on)}
    if search.fold_by == "stratified":
        fold = StratifiedFold(fold.number, fold.count)
    if resolved.train_list is None:
        return {"val_list": None, "train_split": fold}
    return {"train_list": _pool_files(resolved), "val_list": None, "train_split": fold}


def _pool_files(resolved: ResolvedConfig) -> list[str]:
    """The files that the folds divide."""
    return pool_files(resolved.list_training_files(), None if resolved.has_separate_validation else resolved.val_list)


def _split_files(search: SearchArguments, resolved: ResolvedConfig) -> list[FileFold]:
    """The folds, made of whole files. Raises OptionsError if there are fewer files than folds."""
    return file_folds(_pool_files(resolved), search.n_fold, resolved.training.seed)
