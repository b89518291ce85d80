"""Finds the files of the training data and of the validation data that the options or the model name."""

from __future__ import annotations

from collections import ChainMap
from collections.abc import Mapping, Sequence
from typing import Any

from nnlo.data import H5Data
from nnlo.data.datasets.keys import find_entry
from nnlo.data.prepare import prepare_for_run, preparers, ready
from nnlo.errors import OptionsError
from nnlo.logs import LOG
from nnlo.model.spec import ModelSpec
from nnlo.options import flag_of, split_words
from nnlo.resolve.option_set import Values
from nnlo.resolve.readers import NAME_OPTIONS, VAL_NAME_OPTIONS, DataPart
from nnlo.runtime.launcher import launched_rank
from nnlo.training.config.core import DataArguments


def find_data_lists(data: DataArguments, source: ModelSpec, splits: bool, evaluates: bool) -> tuple[Any, Any, Values]:
    """The training list, the validation list and, for a ready-made data set, its default options.

    The lists are those of the data set in --data, else those given, else the model's own, else those of a data set that
    is ready for the model.

    Args:
        splits: Whether a part of the training data is for validation, so that only a given validation list is used.
        evaluates: Whether the run only evaluates, and so needs no training list.

    Raises:
        OptionsError: If there are no data.
    """
    if data.data is None:
        train = data.train_data or source.call(source.get_train)
        val: Any = data.val_data or None
        if not (val or splits):
            val = source.call(source.get_val)
        if train is not None or (evaluates and val is not None):
            return train, val, {}
        if val is not None:
            raise OptionsError("--val-data needs --train-data beside it")
    candidates = source.data_sets if data.data is None else [data.data]
    name = ready(candidates)
    if name is None:
        flag = "--val-data" if evaluates and not splits else "--train-data"
        if not candidates:
            raise OptionsError(f"model '{source.name}' comes without data: name a list of HDF5 files ({flag})")
        missing = f"{' or '.join(candidates)} is not there: make it with GetData {candidates[0]} --source FOLDER"
        if data.data is None:
            raise OptionsError(f"no {flag}, and {missing}, or name a list of HDF5 files")
        raise OptionsError(f"--data {missing}")
    lists = prepare_for_run(name)
    if launched_rank() == 0:
        why = "no --train-data: " if data.data is None else ""
        if not evaluates:
            LOG.info("%straining on %s (%s)", why, name, lists.train_list)
        elif splits:
            LOG.info("%sevaluating on %s (a part of %s)", why, name, lists.train_list)
        else:
            LOG.info("%sevaluating on %s (%s)", why, name, lists.test_list)
    val_list = None if splits else lists.test_list
    return lists.train_list, val_list, preparers[name].suits


def find_val_names(layers: Sequence[Values]) -> Values:
    """The names that are given for the datasets of the validation data, by the options of the training data."""
    options = ChainMap(*map(dict, layers))
    return {name: options[val_name] for val_name, name in VAL_NAME_OPTIONS.items() if options.get(val_name) is not None}


def find_test_names(options: Values) -> Values:
    """The names that are given for the datasets of the test data, by the options of the training data."""
    return {name: options[f"test_{name}"] for name in NAME_OPTIONS if options.get(f"test_{name}") is not None}


def with_test_files(user_options: Values) -> dict[str, Any]:
    """The options; a test set that has names but no files lies beside the training data. Raises OptionsError."""
    options = dict(user_options)
    names = find_test_names(options)
    if names and options.get("test_data") is None:
        if options.get("train_data") is None:
            raise OptionsError(f"{flag_of(f'test_{min(names)}')} names a dataset in the test files: give --test-data")
        options["test_data"] = options["train_data"]
    return options


def scores_only_test_data(user_options: Values) -> bool:
    """Whether --evaluate has test data, and no validation data."""
    given = {name for name, value in user_options.items() if value is not None}
    return given >= {"evaluate", "test_data"} and not given & {"val_data", "train_split", "data"}


def check_val_keys(val_set: Any, val_names: Values) -> None:
    """Raises OptionsError if arrays with names lack one of `val_names`; others could be those of the training."""
    if not isinstance(val_set, Mapping):
        return
    for name, value in val_names.items():
        for key in split_words(value):
            if find_entry(val_set, key) is None:
                keys = ", ".join(map(str, val_set))
                raise OptionsError(f"the data have no '{key}', but {keys}: correct {flag_of(f'val_{name}')}")


def find_named_validation(train: DataPart, val: DataPart) -> DataPart:
    """Validation data that have names but no files: they lie beside the training data, if those have names too."""
    if train.files is not None:
        reader = train.source if val.source is None else val.source
        if reader is None or isinstance(reader, H5Data):
            return DataPart(train.files, val.source)
    elif val.source is None and (isinstance(train.source, Mapping) or hasattr(train.source, "variables")):
        return train
    return val
