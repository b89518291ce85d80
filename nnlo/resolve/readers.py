"""Finds the files for a user's `Data` that reads files, and applies the options of reading to it.

If `get_datasets()` returns a second `Data`, that reads the validation files. Otherwise the first `Data` reads them too.
If there is a second `Data` but no validation file, nnlo warns, and trains without validation.

With `--train-data` or `--predict`, nnlo calls `get_datasets()` only if it may return a `Data`: if the model file
imports `nnlo` or a `Data` at its top level, or if your code has defined a subclass of `Data`. If the function returns
other data, the files replace them, and are read as HDF5. If it raises an error, a training does the same with a
warning, and a prediction is refused. With `--data`, it is not called.

A model file's `get_features()` and `get_labels()` describe HDF5 files. If the model file has either function, the files
of `--train-data` and `--predict` are read as HDF5, and not by the `Data`. Without these two flags, the `Data` reads its
own files. `get_features()` and `get_labels()` then have no effect, and nnlo warns.
"""

from __future__ import annotations

import copy
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple

from nnlo.data import Data, H5Data, names_files
from nnlo.data.cache import CacheSettings
from nnlo.data.datasets.batches import PyDatasetData
from nnlo.data.datasets.wrappers import DatasetData, IterableData
from nnlo.data.hdf5.files import find_member, open_file
from nnlo.data.lists import FileList, find_first_file, resolve_files
from nnlo.data.sources import list_own_files
from nnlo.errors import DataError, NnloError, OptionsError
from nnlo.io_errors import raise_if_io_error, retry_io, suppress_bad_file, suppress_unless_io_error
from nnlo.logs import LOG, warn_once
from nnlo.manager.setup.held_generators import HeldStates, find_generators
from nnlo.model import user_code
from nnlo.model.inspect.walker import is_users
from nnlo.model.spec import ModelSpec
from nnlo.options import flag_of, split_paths
from nnlo.runtime.launcher import launched_rank
from nnlo.runtime.rng import isolated_rng
from nnlo.training.config.core import DataArguments
from nnlo.training.config.reading import DataLoadingArguments
from nnlo.training.seeds import SeedPurpose, seed_construction

#: The options that name a dataset.
NAME_OPTIONS = ("features_name", "labels_name", "sample_weights_name")
#: The options that name a dataset of the validation data, each with its option for the training data.
VAL_NAME_OPTIONS = {f"val_{name}": name for name in NAME_OPTIONS}
#: The options that say where the samples are in an HDF5 file.
HDF5_OPTIONS = (*NAME_OPTIONS, "feature_columns", "label_columns", "sample_axis", "read_threads")
#: The suffixes of text files that hold samples, and so are no lists of files.
_TEXT_DATA_SUFFIXES = (".csv", ".tsv", ".json", ".jsonl")
PREDICT_STEP_FIX = (
    "add a predict_step(model, features) that prepares the features likewise, and returns the model's outputs "
    "(return model(features), if the model takes them as they are stored)"
)
_GET_FEATURES_FIX = "add a get_features() that returns the name of the HDF5 dataset, with any function to apply"


class DataPart(NamedTuple):
    """The training or the validation data."""

    files: FileList = None  # None unless the samples are in files; empty for a `Data` that has got none
    source: Any = None  # the user's samples, or the user's `Data` that reads the files

    @classmethod
    def of(cls, given: Any) -> DataPart:
        """The part for anything that `fit` takes as data."""
        return cls(files=given) if names_files(given) else cls(source=given)


def find_datasets(
    data: DataArguments, source: ModelSpec, seed: int, splits: bool, evaluates: bool
) -> tuple[DataPart, DataPart] | None:
    """The training and the validation data of get_datasets(), with the files for a `Data` that reads files.

    Args:
        splits: Whether a part of the training data is for validation.
        evaluates: Whether there is only an evaluation, for which the training's `Data` needs no files of its own.

    Returns:
        None without get_datasets(), or if the options name training data that replace its data.
    """
    if data.data is not None or source.get_datasets is None:
        return None
    seed_construction(seed, SeedPurpose.SPLIT)  # so that all ranks agree on a random split
    train, val = source.datasets if data.train_data is None else _try_datasets(source)
    train_files = data.train_data or _find_own_files(train, source, source.get_train)
    if not reads_files(train, train_files or (data.val_data if evaluates else None)):
        if data.train_data is not None:
            return None
        val_files = data.val_data or _find_own_files(val, source, source.get_val)
        if reads_files(val, val_files):
            return DataPart.of(train), _with_files(val, val_files)
        return DataPart.of(train), DataPart.of(data.val_data or val)

    training = _with_files(train, train_files)
    if splits and data.val_data is None:
        return training, DataPart()
    val_files = data.val_data or (val if names_files(val) else list_own_files(val) or source.call(source.get_val))
    if reads_files(val, val_files):
        return training, _with_files(val, val_files)
    if val is None or data.val_data or names_files(val):
        return training, DataPart(files=name_files(train, val_files))
    return training, DataPart(source=val)


def find_given_part(given: Any) -> DataPart:
    """The part for the data of `nnlo.evaluate`, with the files of a `Data` that reads files. Raises DataError."""
    files = list_own_files(given)
    if reads_files(given, files):
        return _with_files(given, files)
    # An override may keep the names elsewhere.
    can_tell = files and type(given).set_file_names is Data.set_file_names and type(given).file_names is Data.file_names
    if can_tell and given.has_unread_names:
        raise DataError(
            f"generate_data() of {type(given).__name__} does not read self.file_names, so the scores would not be "
            "those of the files of set_file_names(): read self.file_names there, or drop that call"
        )
    return DataPart.of(given)


def _find_own_files(given: Any, source: ModelSpec, get_files: Any) -> FileList:
    """The files that a `Data` was given, or else those that the model's function names; None for other data."""
    if not isinstance(given, Data):
        return None
    files: FileList = list_own_files(given) or source.call(get_files)
    return files


def _with_files(reader: Data, files: FileList) -> DataPart:
    return DataPart(name_files(reader, files) or [], reader)


def _try_datasets(source: ModelSpec) -> tuple[Any, Any]:
    """What get_datasets() returns, to find a `Data` for the files of --train-data; (None, None) if it fails.

    A failure is only a warning, since the data that it would load are not needed, and may be on another machine.
    """
    try:
        return _load_possible_readers(source, "--train-data")
    except NnloError as error:
        raise_if_io_error("get_datasets()", error)
        if launched_rank() == 0:
            warn_once(f"get_datasets() fails, so --train-data is read without a nnlo.Data that it may return: {error}")
        return None, None


def _load_possible_readers(source: ModelSpec, flag: str) -> tuple[Any, Any]:
    """What get_datasets() returns if that may be a `Data` for the files of `flag`; else (None, None).

    A model file with get_features() or get_labels() has said how such files are read, so the function is not called.
    """
    if source.get_datasets is None or source.is_ready_made or source.get_features or source.get_labels:
        return None, None
    if not _may_return_data(source):  # the function may take long, and load more than fits into memory
        if launched_rank() == 0:
            LOG.info("%s does not call get_datasets(), since the model file has no nnlo.Data at its top level", flag)
        return None, None
    return source.datasets


def _may_return_data(source: ModelSpec) -> bool:
    """Whether a subclass of `Data` has been defined outside nnlo, or the model file can reach one of nnlo's own."""
    if source.variables is None or _has_users_subclass(Data):
        return True
    for value in source.variables.values():
        if isinstance(value, ModuleType) and value.__name__.partition(".")[0] == "nnlo":
            return True
        if issubclass(value if isinstance(value, type) else type(value), Data):
            return True
    return False


def _has_users_subclass(cls: type[Data]) -> bool:
    return any(is_users(child.__module__) or _has_users_subclass(child) for child in cls.__subclasses__())


def reads_files(given: Any, files: FileList) -> bool:
    """Whether the user's data are a `Data` that reads files. A generator shows that by its first batch of `files`."""
    if not isinstance(given, Data) or isinstance(given, DatasetData | IterableData | PyDatasetData):
        return False
    if not hasattr(given, "batch_size"):  # the manager reports the missing call of Data.__init__
        return False
    if not given.makes_batches:
        return True
    if files is None:
        return False
    reader = copy.copy(given)
    reader.reads_files = False
    held = HeldStates(find_generators({"data": reader}).values())
    with held, isolated_rng(0), suppress_unless_io_error("reading the data"):  # the training reports any error
        reader.file_names = resolve_files(name_files(given, files), "--train-data")
        next(reader.checked_batches(), None)
    return reader.reads_files


def name_files(reader: Data, files: FileList) -> FileList:
    """The files for a `Data`. What is no list, folder or glob is a name for its own `load_data`, or several."""
    if not isinstance(files, str | Path) or not reader.whole_files:
        return files
    if not isinstance(reader, H5Data) and Path(files).suffix.lower() in _TEXT_DATA_SUFFIXES and Path(files).is_file():
        return [str(files)]
    with suppress(DataError):
        return resolve_files(files, "--train-data")
    return split_paths(str(files))


def find_prediction_reader(source: ModelSpec, files: FileList, seed: int) -> Data | None:
    """The `Data` of get_datasets() that reads the files of --predict; None if it returns none.

    The validation's `Data` is preferred, since the training's `Data` may augment the samples.

    Raises:
        OptionsError: If get_datasets() fails, or `generate_data` prepares the features and there is no `predict_step`.
    """
    seed_construction(seed, SeedPurpose.SPLIT)
    try:
        train, val = _load_possible_readers(source, "--predict")
    except NnloError as error:
        raise_if_io_error("get_datasets()", error)
        raise OptionsError(
            f"--predict cannot tell how to read its files, since get_datasets() fails ({error}): mend that, or "
            f"{_GET_FEATURES_FIX}"
        ) from error
    reader: Data | None = next((given for given in (val, train) if reads_files(given, files)), None)
    if reader is None or not reader.makes_batches:
        return reader
    if source.predict_step is None:
        raise OptionsError(
            f"--predict does not run generate_data() of {type(reader).__name__}, which need not keep the order of the "
            f"rows: {PREDICT_STEP_FIX}"
        )
    return None if type(reader).load_data is Data.load_data else reader


def require_training_inputs(source: ModelSpec, provenance: Mapping[str, Any]) -> None:
    """Raises OptionsError if the features of HDF5 files, as they are stored, may be unlike the training's inputs.

    It is for a model whose get_datasets() returns no `Data` that reads files. `provenance` is that of its weights.
    """
    if source.get_datasets is None or source.is_ready_made or source.get_features or source.predict_step:
        return
    if not provenance.get("split", {}).get("is_of_files"):
        raise OptionsError(
            f"--predict cannot tell how get_datasets() of {source.what} prepares the features: {PREDICT_STEP_FIX}, or "
            f"{_GET_FEATURES_FIX}"
        )


def find_shared_datasets(train: H5Data, val: H5Data, files: FileList) -> list[str]:
    """Those of `NAME_OPTIONS` for which both readers take the same rows from the first of `files`."""
    with suppress(DataError, IndexError):  # the training reports a missing or bad file
        file = find_first_file(files, "--train-data")
        places = zip(NAME_OPTIONS, train.locate_datasets(file), val.locate_datasets(file), strict=False)
        return [name for name, train_place, val_place in places if train_place == val_place]
    return []


def configure_reader(reader: Data, options: Mapping[str, Any], warns: bool) -> Data:
    """A copy of a `Data` that reads files, with the checked `options` of the user in place of its settings.

    With `warns`, this rank logs the options that have no effect.
    """
    if isinstance(reader, H5Data):
        reader = reader.with_hdf5_options(options)
    else:
        reader = copy.copy(reader)
        selects_keys = NAME_OPTIONS[:2] if reader.makes_batches else ()
        for name in HDF5_OPTIONS:
            if warns and name in options and name not in selects_keys:
                LOG.warning("%s has no effect, since %s reads the files: drop it", flag_of(name), type(reader).__name__)
    if options.get("batch", "all") != "all":
        reader.batch_size = options["batch"]
        reader.is_full_batch = False
    if "preload_data" in options:
        reader.preloading = options["preload_data"]
    if options.keys() & {"cache_data", "copy_command"}:
        folder = reader.cached and reader.cached.folder
        command = reader.cached and reader.cached.command and reader.cached.command.template
        reader.cached = CacheSettings.of(options.get("cache_data", folder), options.get("copy_command", command))
    return reader


def read_model_params(
    source: ModelSpec, files: Any, features_name: str, labels_name: str, reading: DataLoadingArguments
) -> dict[str, Any]:
    """What the model's `params_from_data` makes of the first of `files`.

    It is not asked if the stored shapes are not those of the samples, if the list can be read only once, or if the
    file cannot be read, which the checks before training report.
    """
    get_params = source.get_params
    if get_params is None or reading.sample_axis == "last" or reading.feature_columns:
        return {}
    is_path = isinstance(files, (str, Path)) and not Path(files).is_fifo()
    if not (is_path or isinstance(files, (list, tuple))):
        return {}

    def read(name: str) -> dict[str, Any]:
        with open_file(name) as file:
            labels = None if reading.label_columns else find_member(file, labels_name)
            features = find_member(file, features_name)
            if features is None:
                return {}
            with user_code(source.what, source.file):
                return dict(get_params(features, labels))

    with suppress_bad_file("--train-data"), suppress(IndexError):
        first = find_first_file(files, "--train-data")
        return retry_io(first, lambda: read(first))
    return {}
