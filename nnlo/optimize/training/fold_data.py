"""Chooses the training and validation data of each fold of a search."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from nnlo.data.cut import SampleSizes
from nnlo.data.fold import Fold, StratifiedFold
from nnlo.errors import OptionsError
from nnlo.manager.checks import check_split
from nnlo.optimize.arguments import SearchArguments
from nnlo.optimize.training.cross_validation import FileFold, file_folds, pool_files
from nnlo.options import build_options
from nnlo.resolve.training import ResolvedConfig
from nnlo.training.config.reading import DataLoadingArguments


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
