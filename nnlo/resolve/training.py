"""The options of a training, and the objects that are built from them: readers, the algorithm and the manager."""

from __future__ import annotations

import copy
from collections import ChainMap
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from torch.utils.data import DataLoader

from nnlo.adapter import adapter_of, is_keras
from nnlo.algos import MODES, SHARED
from nnlo.checkpoint.take_over import earlier_fingerprint
from nnlo.combinations import FILES, TRAINING_FILES
from nnlo.data import Data, H5Data
from nnlo.data.base import BatchSize
from nnlo.data.batches.own_iterators import choose_reading
from nnlo.data.datasets.keys import SampleKeys
from nnlo.data.h5 import adopt_own_names
from nnlo.data.sample_weights import SampleWeights
from nnlo.data.sources import (
    add_sample_weights,
    check_batching,
    check_val_batch,
    has_own_batches,
    open_data,
    yields_batches,
)
from nnlo.errors import OptionsError
from nnlo.logs import LOG, announce, announce_if_slow, warn_once
from nnlo.manager import MPIManager
from nnlo.manager.data_setup.datasets import DATASET_ORDER
from nnlo.manager.manager import keep_warnings
from nnlo.manager.order.separate_files import list_training_files
from nnlo.model import load_model
from nnlo.model.spec import ModelSpec
from nnlo.options import Options, build_options, flag_of
from nnlo.reporting.callback_options import CallbackArguments
from nnlo.resolve.data_lists import (
    check_val_keys,
    find_data_lists,
    find_named_validation,
    find_test_names,
    find_val_names,
    scores_only_test_data,
    with_test_files,
)
from nnlo.resolve.defaults import (
    OPTIMIZER_OPTIONS,
    describe_unused_defaults,
    model_defaults,
    resolve_layers,
    select_compiled_optimizer,
)
from nnlo.resolve.foreign_flags import ForeignArguments
from nnlo.resolve.option_set import OptionSet, Values
from nnlo.resolve.readers import (
    NAME_OPTIONS,
    DataPart,
    configure_reader,
    find_datasets,
    find_shared_datasets,
    name_files,
    read_model_params,
)
from nnlo.resolve.stored_model import make_builder
from nnlo.runtime.launcher import launched_rank
from nnlo.training.algo import Algo
from nnlo.training.callbacks import Callback
from nnlo.training.config.checkpoint import CheckpointArguments
from nnlo.training.config.core import (
    SPLIT_MODE,
    DataArguments,
    ModelArguments,
    OptimizerArguments,
    OutputArguments,
    ScheduleArguments,
    TrainingArguments,
    check_mode_options,
    find_downpour_setting,
    find_mode,
    optimizer_settings,
    option_aliases,
    option_names,
)
from nnlo.training.config.devices import DeviceArguments
from nnlo.training.config.faults import FaultToleranceArguments
from nnlo.training.config.legacy import LegacyArguments
from nnlo.training.config.monitoring import MonitoringArguments, TrackingArguments
from nnlo.training.config.ranks import RanksArguments
from nnlo.training.config.reading import DataLoadingArguments
from nnlo.training.config.run_config import RunConfig
from nnlo.training.config.scored_set import TEST_SET, VALIDATION_SET, ScoredFiles, ScoredSet
from nnlo.training.config.weights import ScoreArguments, WeightsArguments
from nnlo.training.replay import ReplayArguments

#: The sections that the history records whole, in this order.
_RECORDED: tuple[type[Options], ...] = (
    ModelArguments,
    WeightsArguments,
    DataArguments,
    DataLoadingArguments,
    TrainingArguments,
    FaultToleranceArguments,
    CheckpointArguments,
    ReplayArguments,
    OutputArguments,
    MonitoringArguments,
    TrackingArguments,
    CallbackArguments,
)


def training_sections() -> list[type[Options]]:
    """The classes that declare the options of a training, in the order of the help. Raises OptionsError."""
    modes = [MODES[name].options for name in MODES]
    inputs = [ModelArguments, WeightsArguments, DataArguments, ScoreArguments, DataLoadingArguments]
    method = [TrainingArguments, OptimizerArguments, ScheduleArguments]
    runtime = [RanksArguments, DeviceArguments, FaultToleranceArguments, CheckpointArguments, ReplayArguments]
    outputs = [OutputArguments, MonitoringArguments, TrackingArguments, CallbackArguments]
    other_programs = [LegacyArguments, ForeignArguments]
    taken = set(option_aliases()).union(*map(option_names, [*inputs, *method, *runtime, *outputs, *other_programs]))
    for mode, options in zip(MODES, modes, strict=True):
        if clashes := sorted(taken & option_names(options)):  # one value would set both
            raise OptionsError(
                f"mode '{mode}' declares {clashes[0]}, which is an option of nnlo: rename it in {options.__name__}"
            )
    return [*inputs, *method, *SHARED, *modes, *runtime, *outputs, *other_programs]


def training_options() -> OptionSet:
    """The options of a training, for checking the keywords of a Python call."""
    return OptionSet(training_sections(), "TrainingDriver --help-all")


@dataclass(frozen=True)
class ResolvedConfig:
    """What to train: the model, its data, and the options in layers, of which earlier ones take precedence.

    Attributes:
        train_set: The training data if they are no files, or the user's `Data` that reads `train_list`.
        val_set: The same for validation. Without it, `val_list` is read like `train_list`.
        algo_objects: Arguments of `Algo` that take the place of options.
        sample_weights: The weights of the training samples, if they are in no file.
        val_names: The datasets that have other names in the validation data, by the options of the training data.
        scored_set: Which of the user's sets `val_list`, `val_set` and `val_names` describe.
        test_list: The files of --test-data.
        test_names: Like `val_names`, for these files.
    """

    source: ModelSpec
    train_list: Any
    val_list: Any
    dataset_defaults: Values
    layers: Sequence[Values]
    train_set: Any = None
    val_set: Any = None
    algo_objects: Values = field(default_factory=dict)
    sample_weights: SampleWeights | None = None
    val_names: Values = field(default_factory=dict)
    scored_set: ScoredSet = VALIDATION_SET
    test_list: Any = None
    test_names: Values = field(default_factory=dict)

    @classmethod
    def of(cls, option_set: OptionSet, user_options: Values, source: ModelSpec | None = None) -> ResolvedConfig:
        """Load the model unless it is given, find its data, and add their defaults. Raises OptionsError."""
        source = source or load_model(build_options(ModelArguments, user_options).model)
        evaluates = build_options(WeightsArguments, user_options).evaluate is not None
        splits = build_options(DataLoadingArguments, user_options).train_split is not None
        data = build_options(DataArguments, user_options)
        tests_only = scores_only_test_data(user_options)
        if tests_only:
            data = replace(data, val_data=user_options["test_data"])
        dataset_defaults: Values = {}
        seed = build_options(TrainingArguments, user_options).seed
        if datasets := find_datasets(data, source, seed, splits, evaluates):
            train, val = datasets
        else:
            train_list, val_list, dataset_defaults = find_data_lists(data, source, splits, evaluates)
            train = DataPart(train_list)
            val = DataPart(val_list)
        layers = resolve_layers(option_set, source, dataset_defaults, user_options)
        val_names = find_val_names(layers)
        if val_names and not splits and not val.files:
            val = find_named_validation(train, val)
        if train.files and val.source is not None and val.files == []:
            if launched_rank() == 0:
                warn_once(f"the {type(val.source).__name__} for validation has no files: name them by --val-data")
            val = DataPart()
        resolved = cls(
            source, train.files, val.files, dataset_defaults, layers, train.source, val.source, val_names=val_names
        )._with_chosen_reading()
        test_list = with_test_files(user_options).get("test_data")
        resolved = replace(resolved, test_list=test_list, test_names={**val_names, **find_test_names(user_options)})
        return resolved.with_test_names(user_options) if tests_only else resolved

    def with_test_names(self, user_options: Values) -> ResolvedConfig:
        """The configuration whose scored files are read as test data. Their names default to those of validation."""
        return replace(self, val_names={**self.val_names, **find_test_names(user_options)}, scored_set=TEST_SET)

    @property
    def has_training_files(self) -> bool:
        """Whether the training data are files, of which an evaluation may have none."""
        return self.train_set is None or self.train_list is not None

    @property
    def has_separate_validation(self) -> bool:
        """Whether there are validation data that are not read like the training data, and so cannot join them."""
        if self.val_list is None:
            return self.val_set is not None
        return self.val_set is not None or bool(self.val_names) or not self.has_training_files

    def with_options(self, option_set: OptionSet, user_options: Values) -> ResolvedConfig:
        """The same model and data with other options. Raises OptionsError."""
        layers = resolve_layers(option_set, self.source, self.dataset_defaults, user_options)
        return replace(self, layers=layers)._with_chosen_reading()

    def _with_chosen_reading(self) -> ResolvedConfig:
        options = ChainMap(*map(dict, self.layers))
        train_set = choose_reading(self.train_set, "train_data", options, self._has_indexed_run)
        return replace(self, train_set=train_set, val_set=choose_reading(self.val_set, "val_data", options))

    def _has_indexed_run(self) -> bool:
        """Whether the run to resume or to replay has read its dataset by indices."""
        source = build_options(CheckpointArguments, *self.layers).source
        stored = earlier_fingerprint(source, build_options(ReplayArguments, *self.layers).replay) or {}
        return str(stored.get("order")).startswith(DATASET_ORDER)

    @property
    def training(self) -> TrainingArguments:
        return build_options(TrainingArguments, *self.layers)

    def algo(self) -> Algo:
        return make_algo(build_options(ModelArguments, *self.layers), self.training, self.layers, self.algo_objects)

    @property
    def _has_step(self) -> bool:
        return self.source.training_step is not None or self.source.validation_step is not None

    def sample_keys(self, warns: bool, names: Values | None = None) -> SampleKeys:
        """The names for the parts of data that are no files, by `names` or the options; `warns` if they are unused."""
        has_files = self.train_list is not None or self.val_list is not None
        options = ChainMap(dict(names or {}), *map(dict, self.layers))
        return SampleKeys.of(options, may_name_files=has_files, has_step=self._has_step, warns=warns)

    @property
    def is_batch_chosen(self) -> bool:
        return any("batch" in layer for layer in self.layers)

    def open_source(self, source: Any, keys: SampleKeys, batch: BatchSize, name: str) -> Data:
        """The reader of the user's argument `name`, whose batches --batch is about. Raises OptionsError."""
        if self.is_batch_chosen and batch != "all" and yields_batches(source):
            raise OptionsError(
                f"--batch has no effect, since the items of {name} count as batches: drop it or, if they are "
                "samples, give a class Stream(IterableDataset) whose __iter__ yields them"
            )
        return open_data(source, keys, None if self._keeps_own_batch(source) else batch, name)

    def _keeps_own_batch(self, source: Any) -> bool:
        return isinstance(source, (Data, DataLoader)) and not self.is_batch_chosen

    def _open_val_set(self, data: Data, keys: SampleKeys, size: int) -> Data:
        """The reader of `val_set`, beside the reader `data` of the training; `size` is its default batch size."""
        val_set = self.val_set
        if self.val_list is not None:
            options = {name: value for name, value in self.layers[0].items() if name not in NAME_OPTIONS}
            val_set = configure_reader(val_set, options, warns=False)
        check_val_keys(val_set, self.val_names)
        val_keys = self.sample_keys(keys.warns, self.val_names) if self.val_names else keys
        val_batch = build_options(DataArguments, *self.layers).val_batch
        check_val_batch(val_set, val_batch)
        if val_batch or has_own_batches(val_set):
            return open_data(val_set, val_keys, val_batch, "val_data")
        val_data = open_data(val_set, val_keys, None if self._keeps_own_batch(val_set) else size, "val_data")
        if data.is_full_batch:  # its batches are micro-batches too
            val_data = copy.copy(val_data)
            val_data.is_full_batch = True
        return val_data

    def readers(self, files: H5Data, warns: bool, search_val_batch: int | None = None) -> tuple[Data, Data | None]:
        """The manager's `data` and `val_data`. Raises OptionsError and DataError.

        Args:
            files: Reads the lists of files, unless a `Data` of the user's does.
            warns: Whether this rank logs the options that have no effect.
            search_val_batch: As in `Job`.
        """
        keys = self.sample_keys(warns)
        data: Data = files
        if self.train_set is not None:
            train_set = self.train_set
            if self.train_list is not None:
                train_set = configure_reader(train_set, self.layers[0], warns)
            data = self.open_source(train_set, keys, files.requested_batch, "train_data")
        keys.warns |= data.makes_batches and not keys.has_step  # only workers read such batches
        val_data: Data | None = None if self.val_list is None or self.has_training_files else files
        if self.val_set is not None:
            val_data = self._open_val_set(data, keys, search_val_batch or data.batch_size)
        if self.val_names or self.scored_set is TEST_SET:
            val_reader = data if val_data is None else val_data
            if isinstance(val_reader, H5Data) and self.val_list is not None:
                val_data = adopt_own_names(val_reader, self.val_names, self.scored_set.prefix)
            if self.scored_set is VALIDATION_SET:
                self._check_val_names(data, val_data, warns)
        if self.sample_weights:
            data = add_sample_weights(data, self.sample_weights)
            if val_data is not None and not val_data.has_sample_weights:
                val_data = add_sample_weights(val_data, SampleWeights(is_optional=True))
        return data, val_data

    def find_test_files(self, data: Data, val_data: Data | None) -> ScoredFiles:
        """The files of --test-data and what reads them, given the results of `readers`."""
        reader = None if self.val_list is None else val_data
        if self.test_names and isinstance(named := data if reader is None else reader, H5Data):
            reader = named.with_hdf5_options(self.test_names)
        return ScoredFiles(TEST_SET, name_files(data if reader is None else reader, self.test_list), reader)

    def make_readers(self) -> tuple[Data, Data | None]:
        """The results of `readers` for the options, without any warning."""
        given = self.layers[0]
        reading = build_options(DataLoadingArguments, given)
        files = make_data(build_options(DataArguments, *self.layers), reading, self.source, given)
        return self.readers(files, warns=False)

    def list_training_files(self) -> list[str]:
        """The files of `train_list` without those that a training leaves out. Raises DataError."""
        if self.train_list is None:
            return []
        data, val_data = self.make_readers()
        scored = [ScoredFiles(self.scored_set, self.val_list, val_data), self.find_test_files(data, val_data)]
        return list_training_files(self.train_list, data, scored)

    def _check_val_names(self, data: Data, val_data: Data | None, warns: bool) -> None:
        """Warn of names without effect. Raises OptionsError if a missing name makes both sets share a dataset."""
        unread = list(self.val_names)
        if isinstance(val_data, H5Data):
            unread = []
        elif self.val_set is not None and self.val_list is None:
            unread = [name for name in unread if name == "sample_weights_name"]
        for name in unread if warns else ():
            LOG.warning("%s has no effect, since no HDF5 file is read to validate: drop it", flag_of(f"val_{name}"))
        has_own_source = self.val_set is not None and self.val_set is not self.train_set
        if unread or has_own_source or self.val_list != self.train_list:
            return
        shared = ["features_name"]
        is_certain = True
        if isinstance(data, H5Data) and isinstance(val_data, H5Data):
            shared = find_shared_datasets(data, val_data, self.train_list)
            if "features_name" in shared and not data.whole_files:
                return  # the manager refuses it
            is_certain = data.reads_stored_rows  # a subclass may find the samples in its own way
        elif any("labels_name" in layer for layer in self.layers):
            shared.append("labels_name")
        elif not self._has_step:
            shared.append("labels_name")
            is_certain = False  # the samples may have no labels
        for name in shared:
            if name not in self.val_names:
                what = name.removesuffix("_name").replace("_", " ")
                fault = f"validation reads the {what} of the training samples: name its own by {flag_of(f'val_{name}')}"
                if is_certain:
                    raise OptionsError(f"{fault}, even if they are the same")
                if warns:
                    LOG.warning("%s", fault)


def load_config(option_set: OptionSet, user_options: Values, comm: Any) -> ResolvedConfig:
    """Load the model that the options name, and find its data. Raises OptionsError."""
    _check_sections(user_options)  # reports a wrong option before the model is loaded
    with announce_if_slow("loading the model's file and its data", getattr(comm, "rank", 0)):
        return ResolvedConfig.of(option_set, user_options)


def _check_sections(user_options: Values) -> None:
    for section in (*_RECORDED, RanksArguments, DeviceArguments, LegacyArguments):
        build_options(section, user_options)


def may_compile_optimizer(option_set: OptionSet, user_options: Values, source: ModelSpec) -> bool:
    """Whether the optimizer may be that of a Keras model's `compile()`, which only building the model can tell."""
    is_named = {*user_options, *model_defaults(option_set, source)} & {*OPTIMIZER_OPTIONS}
    return not is_named and not source.is_ready_made


@keep_warnings
def build_manager(
    option_set: OptionSet,
    user_options: Values,
    comm: Any,
    resolved: ResolvedConfig | None = None,
    is_batch_searched: bool = False,
    search_val_batch: int | None = None,
    build_ahead_on: str | None = None,
    **changes: Any,
) -> MPIManager:
    """Build the manager of a training. Raises OptionsError.

    Args:
        option_set: Checks the model's defaults.
        resolved: The model and its data, if the options do not name them.
        is_batch_searched: Whether this is a trial whose batch size is meant to replace that of a DataLoader.
        search_val_batch: As in `Job`.
        build_ahead_on: The device that this rank has taken, if the model is to be built now. The training then gets
            the optimizer of a Keras model's `compile()`.
        changes: Arguments of `MPIManager` that override the options; `callbacks` add to them.
    """
    _check_sections(user_options)
    resolved = resolved or load_config(option_set, user_options, comm)
    layers = resolved.layers
    is_rank_zero = getattr(comm, "rank", 0) == 0
    reading = build_options(DataLoadingArguments, user_options)
    files = make_data(build_options(DataArguments, *layers), reading, resolved.source, user_options)
    arguments = {
        name: value for section in _RECORDED for name, value in build_options(section, *layers).recorded().items()
    }
    arguments |= {"features_name": files.features_name, "labels_name": files.labels_name}
    if not (resolved.source.is_ready_made or any("model" in layer for layer in layers)):
        arguments["model"] = None  # the model was given as an object
    if "val_list" in changes:  # a fold, whose validation data are read like its training data
        train_list = changes.pop("train_list", resolved.train_list)
        val_list = changes.pop("val_list")
        resolved = replace(resolved, train_list=train_list, val_list=val_list, val_set=None, val_names={})
        changes["val_data"] = None  # the files of this option have joined those of the folds, or are not used
    data, val_data = resolved.readers(files, is_rank_zero, search_val_batch)
    first_list = resolved.train_list or resolved.val_list
    first_reader = data if resolved.train_list or val_data is None else val_data
    found = {}
    if isinstance(first_reader, H5Data):
        names = first_reader.features_name, first_reader.labels_name
        found = read_model_params(resolved.source, first_list, *names, reading)
    params = found | build_options(ModelArguments, *layers).model_params
    arguments["model_params"] = found | arguments["model_params"]
    builder = make_builder(comm, resolved.source, user_options, params)
    if build_ahead_on is not None:
        model = builder.build_ahead(resolved.training.seed, build_ahead_on)
        if adapter_of(model).compiled.get("optimizer") is not None:
            selection = select_compiled_optimizer(resolved.training.mode)
            resolved = resolved.with_options(option_set, {**user_options, **selection})
            layers = resolved.layers
    callbacks = changes.pop("callbacks", ())
    if isinstance(callbacks, Callback) or is_keras(callbacks, "Callback"):
        callbacks = [callbacks]
    keywords = {
        "callbacks": [*build_options(CallbackArguments, user_options).build(), *callbacks],
        "verbose": True,
        "arguments": arguments,
        "scored_set": resolved.scored_set,
    }
    config = RunConfig.of(*layers, **{**keywords, **changes})
    for name, warning in MODES[resolved.training.mode].warnings.items():
        if is_rank_zero and user_options.get(name):
            LOG.warning("%s %s", flag_of(name), warning)
    for name, source, reader in (("train_data", resolved.train_set, data), ("val_data", resolved.val_set, val_data)):
        if reader is not None and not (is_batch_searched and isinstance(source, DataLoader)):
            report_batching(resolved, source, reader, name, is_rank_zero, config.verbose)
    has_files = resolved.has_training_files or resolved.val_list is not None
    facts = {TRAINING_FILES: resolved.has_training_files, FILES: has_files}
    config = replace(config, facts=config.facts | facts)
    algo = resolved.algo()
    if changes.get("split_batches") is False and algo.mode == SPLIT_MODE:  # which a model's defaults may have named
        algo = algo.with_open_mode("")
    defaults = model_defaults(option_set, resolved.source)
    algo.unused_optimizer = describe_unused_defaults(algo, resolved.source, defaults, ChainMap(*map(dict, layers)))
    manager = MPIManager.from_config(
        config, comm, data, algo, builder, resolved.train_list, resolved.val_list, val_data
    )
    if resolved.test_list is not None:
        scored_files = (*manager.job.scored_files, resolved.find_test_files(data, val_data))
        manager.job = replace(manager.job, scored_files=scored_files)
    return manager


def report_batching(resolved: ResolvedConfig, source: Any, reader: Data, name: str, warns: bool, verbose: bool) -> None:
    """Say if `reader` may not make the batches of `source` that the user means. Raises OptionsError."""
    if yields_batches(source):
        if warns:
            items = f"the items of {name} ({type(source).__name__})"
            announce(f"{items} count as batches; the first has {reader.batch_size} samples", verbose)
        return
    warning = check_batching(source, reader, name, resolved.is_batch_chosen)
    is_batch_unused = resolved.layers[0].get("batch", "all") not in ("all", reader.batch_size)
    if name != "val_data" and isinstance(source, Data) and is_batch_unused:
        warning = f"--batch has no effect, since the {type(source).__name__} has a batch_size of its own: drop it"
    if warning and warns:
        LOG.warning("%s", warning)


def make_algo(
    model: ModelArguments, training: TrainingArguments, layers: Sequence[Values], objects: Values | None = None
) -> Algo:
    """Build the algorithm. Raises OptionsError, also for an option of the user that the mode does not read."""
    mode = find_mode(*layers)
    check_mode_options(mode, layers[0])
    optimizer = build_options(OptimizerArguments, *layers)
    data = build_options(DataArguments, *layers)
    objects = objects or {}
    has_optimizer = MODES[mode].needs_optimizer
    algo = Algo(
        optimizer.optimizer if has_optimizer else None,
        mode=mode,
        loss=objects.get("loss", model.loss if any("loss" in layer for layer in layers) else None),
        metrics=objects.get("metrics", model.metrics or None),
        output_kind=model.output_kind,
        class_axis=model.class_axis,
        class_weights=data.class_weights or None,
        ignore_label=data.ignore_label,
        validate_every=training.validate_every,
        amp=training.amp,
        clip_norm=optimizer.clip_norm if has_optimizer else None,
        clip_value=optimizer.clip_value if has_optimizer else None,
        fused=optimizer.fused,
        scale=build_options(ScheduleArguments, *layers).scale,
        mode_options=build_options(MODES[mode].options, *layers),
        **(optimizer_settings(optimizer) if has_optimizer else {}),
    )
    algo.chosen = layers[0]
    algo.is_optimizer_chosen = bool({"optimizer", "worker_optimizer"} & {*layers[0], *layers[-1]})
    options = ChainMap(*map(dict, layers))
    return algo if "mode" in options else algo.with_open_mode(find_downpour_setting(options))


def make_data(data: DataArguments, reading: DataLoadingArguments, source: ModelSpec, user_options: Values) -> H5Data:
    """The reader of the files."""
    return H5Data(
        data.batch,
        choose_dataset("features", data.features_name, source.call(source.get_features), user_options),
        choose_dataset("labels", data.labels_name, source.call(source.get_labels), user_options),
        reading.preload_data,
        cache=reading.cache_data,
        copy_command=reading.copy_command,
        feature_columns=reading.feature_columns,
        label_columns=reading.label_columns,
        sample_axis=reading.sample_axis,
        sample_weights_name=reading.sample_weights_name,
        read_threads=reading.read_threads,
    )


def choose_dataset(kind: str, name: str, of_model: Any, user_options: Values) -> Any:
    """The dataset that an option names, else the model's. The model's function applies to either."""
    if f"{kind}_name" not in user_options:
        return of_model or name
    has_function = isinstance(of_model, (tuple, list)) and len(of_model) == 2 and callable(of_model[1])
    return (name, of_model[1]) if has_function else name
