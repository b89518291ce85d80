"""The options of a training: their command line, their defaults, and the objects that are built from them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import nnlo
from nnlo import Algo, H5Data, ModelPytorch, MPIManager
from nnlo.algos import MODES, SHARED
from nnlo.cli.command import Command
from nnlo.data.prepare import prepare, preparers, ready
from nnlo.errors import OptionsError
from nnlo.logs import LOG
from nnlo.model import ModelSource, load_model
from nnlo.optim import Schedule
from nnlo.optim.flat_optimizer import ALIASES
from nnlo.options import Options, build, flag_of
from nnlo.runtime.launcher import launched_rank
from nnlo.training.config.applicable import consistent, fitted
from nnlo.training.config.callbacks import CallbackArguments
from nnlo.training.config.checkpoint import CheckpointArguments
from nnlo.training.config.core import (
    DataArguments,
    ModelArguments,
    OptimizerArguments,
    OutputArguments,
    ScheduleArguments,
    TrainingArguments,
    check_read,
    names_for_models,
    optimizer_settings,
)
from nnlo.training.config.devices import DeviceArguments
from nnlo.training.config.faults import SurvivalArguments
from nnlo.training.config.legacy import InheritedArguments
from nnlo.training.config.ranks import RanksArguments
from nnlo.training.config.reading import ReadingArguments
from nnlo.training.config.weights import WeightsArguments
from nnlo.training.profiling.session import ObserveArguments
from nnlo.training.replay import ReplayArguments

PROG = "TrainingDriver"
DESCRIPTION = "Train a PyTorch model on several ranks: mpirun -np 3 TrainingDriver --model mnist"
NOTES = "A model or a ready-made data set can have defaults of its own, which take precedence over those shown here."

Values = Mapping[str, Any]


def command() -> Command:
    modes = [MODES[name].options for name in MODES]
    what = [ModelArguments, WeightsArguments, DataArguments, ReadingArguments]
    how = [TrainingArguments, OptimizerArguments, ScheduleArguments, *SHARED, *modes, RanksArguments, DeviceArguments]
    survival = [SurvivalArguments, CheckpointArguments, ReplayArguments]
    left = [OutputArguments, ObserveArguments, CallbackArguments, InheritedArguments]
    return Command(PROG, DESCRIPTION, [*what, *how, *survival, *left], version=nnlo.__version__, notes=NOTES)


def model_defaults(line: Command, source: ModelSource) -> Values:
    """The model's default options. Raises OptionsError for one that models may not set, such as the output folder."""
    what = f"get_model.defaults of model '{source.name}'"
    defaults = line.checked(source.defaults, what)
    if others := sorted(defaults.keys() - names_for_models()):
        raise OptionsError(f"{what}: {flag_of(others[0])} is for the command line alone: drop it there")
    return defaults


def with_optimizer(defaults: Values, chosen: Values) -> Values:
    """A model's default options, without the settings of its optimizer if another optimizer is chosen."""
    own = defaults.get("optimizer", OptimizerArguments.optimizer)
    dropped = () if chosen.get("optimizer", own) == own else ("lr", "momentum", "optimizer_params")
    return {name: value for name, value in defaults.items() if name not in dropped}


def layers_of(line: Command, source: ModelSource, suits: Values, given: Values) -> tuple[Values, ...]:
    """The given options, then the defaults of the mode, of the data set (`suits`) and of the model.

    Defaults that the given options replace in --optimizer-params, contradict or leave without effect, are dropped.
    Raises OptionsError.
    """
    own = model_defaults(line, source)
    mode = build(TrainingArguments, given, suits, own).mode
    modes = mode_defaults(mode, given)
    own = with_optimizer(own, {**modes, **given})
    known = fitted({**consistent(mode, {**own, **suits, **modes}, given), **given}, given, ())
    for name in given.get("optimizer_params", {}):
        known.pop(ALIASES.get(name, name), None)
    return given, *({name: known[name] for name in layer if name in known} for layer in (modes, suits, own))


def mode_defaults(mode: str, given: Values) -> Values:
    """The mode's default options, which override those of the model; see `nnlo.algos.Mode`."""
    defaults = dict(MODES[mode].defaults)
    if "optimizer" in defaults and given.get("optimizer", defaults["optimizer"]) != defaults["optimizer"]:
        for name in ("optimizer", "lr", "momentum", "optimizer_params"):
            defaults.pop(name, None)
    return defaults


def data_lists(data: DataArguments, source: ModelSource, splits: bool, evaluates: bool) -> tuple[Any, Any, Values]:
    """The training list, the validation list and, for a ready-made data set, its default options.

    The lists are those of the data set in --data, else those given, else the model's own, else those of a data set that
    is ready for the model. splits: part of the training data is for validation, so only a given validation list is
    used. evaluates: no training list is needed. Raises OptionsError if there are no data.
    """
    train, val = data.train_data or source.train_list, data.val_data or (None if splits else source.val_list)
    if data.data is not None:
        train = val = None
    if train is not None or (evaluates and val is not None):
        return train, val, {}
    if val is not None:
        raise OptionsError("--val-data needs --train-data beside it")
    name = ready([data.data] if data.data is not None else source.data_sets)
    if name is None:
        raise no_data(source) if data.data is None else OptionsError(missing(f"--data {data.data}", [data.data]))
    lists = prepare(name)
    held_out = f"a part of {lists.train_list}" if splits else lists.test_list
    verb, path = ("evaluating", held_out) if evaluates else ("training", lists.train_list)
    if launched_rank() == 0:
        why = "no --train-data: " if data.data is None else ""
        LOG.info("%s%s on %s (%s)", why, verb, name, path)
    return lists.train_list, None if splits else lists.test_list, preparers[name].suits


def no_data(source: ModelSource) -> OptionsError:
    """The error if no training data were given and none are at hand for the model."""
    names = source.data_sets
    if not names:
        return OptionsError(f"model '{source.name}' comes without data: name a list of HDF5 files (--train-data)")
    there = missing(" or ".join(names), names)
    return OptionsError(f"no --train-data, and {there}, or name a list of HDF5 files")


def missing(what: str, names: Sequence[str]) -> str:
    return f"{what} is not there: make it with GetData {names[0]} --source FOLDER"


@dataclass(frozen=True)
class ResolvedConfig:
    """What to train: the model, its data, and the options in layers, of which earlier ones take precedence.

    suits: the default options of the data set.
    """

    source: ModelSource
    train_list: Any
    val_list: Any
    suits: Values
    layers: Sequence[Values]

    @classmethod
    def of(cls, line: Command, given: Values) -> ResolvedConfig:
        """The task that the given options describe, with defaults in further layers. Raises OptionsError."""
        source = load_model(build(ModelArguments, given).model)
        weights, splits = build(WeightsArguments, given), build(ReadingArguments, given).train_split is not None
        train_list, val_list, suits = data_lists(
            build(DataArguments, given), source, splits, weights.evaluate is not None
        )
        return cls(source, train_list, val_list, suits, layers_of(line, source, suits, given))

    def changed(self, line: Command, given: Values) -> ResolvedConfig:
        """The same model and data with other options. Raises OptionsError."""
        return replace(self, layers=layers_of(line, self.source, self.suits, given))

    @property
    def training(self) -> TrainingArguments:
        return build(TrainingArguments, *self.layers)

    def algo(self) -> Algo:
        return make_algo(build(ModelArguments, *self.layers), self.training, self.layers)


def manager_of(line: Command, given: Values, comm: Any, **changes: Any) -> MPIManager:
    """Build the manager of a training on `comm`; `changes` are arguments of the manager that override the options."""
    output, watched = build(OutputArguments, given), build(ObserveArguments, given)
    build(InheritedArguments, given)
    weights = build(WeightsArguments, given)
    reading, callbacks = build(ReadingArguments, given), build(CallbackArguments, given)
    ranks, survival = build(RanksArguments, given), build(SurvivalArguments, given)
    devices = build(DeviceArguments, given)
    checkpoints, replay = build(CheckpointArguments, given), build(ReplayArguments, given)
    task = ResolvedConfig.of(line, given)
    source, layers, training = task.source, task.layers, task.training
    model, data = build(ModelArguments, *layers), build(DataArguments, *layers)
    recorded = (model, weights, data, reading, training, survival, checkpoints, replay, output, watched, callbacks)
    reader = make_data(data, reading, source, given, warns=getattr(comm, "rank", 0) == 0)
    wanted: dict[str, Any] = dict(
        train_list=task.train_list,
        val_list=task.val_list,
        callbacks=callbacks.build(),
        schedule=make_schedule(layers),
        num_masters=ranks.n_masters,
        num_processes=ranks.n_processes,
        team_backend=ranks.team_backend,
        shuffle_buffer=data.shuffle_buffer,
        export=weights.export,
        verbose=True,
        **named(training, "early_stopping", "target_metric", "seed", "rounds", "wait", "transport"),
        **named(training, "model_accuracy", "worker_accuracy", "max_bad_updates"),
        **named(reading, "train_split", "data_split", "classes"),
        **named(output, "output", "trial_name", "overwrite", "save_model", "report"),
        **survival.recorded(),
        **checkpoints.recorded(),
        **replay.recorded(),
        **devices.recorded(),
        **watched.recorded(),
        arguments={
            **{name: value for section in recorded for name, value in section.recorded().items()},
            "features_name": reader.features_name,
            "labels_name": reader.labels_name,
        },
    )
    builder = ModelPytorch(comm, source, weights.initial, **model.model_params)
    return MPIManager(comm, reader, task.algo(), builder, training.epochs, **{**wanted, **changes})


def named(section: Options, *names: str) -> Values:
    """The options of these names in a section."""
    return {name: getattr(section, name) for name in names}


def make_algo(model: ModelArguments, training: TrainingArguments, layers: Sequence[Values]) -> Algo:
    check_read(training.mode, layers[0])
    optimizer = build(OptimizerArguments, *layers)
    wanted = MODES[training.mode].needs_optimizer
    return Algo(
        optimizer.optimizer if wanted else None,
        mode=training.mode,
        loss=model.loss,
        metrics=model.metrics or None,
        validate_every=training.validate_every,
        amp=training.amp,
        clip_norm=optimizer.clip_norm if wanted else None,
        clip_value=optimizer.clip_value if wanted else None,
        fused=optimizer.fused,
        mode_options=build(MODES[training.mode].options, *layers),
        **(optimizer_settings(optimizer) if wanted else {}),
    )


def make_schedule(layers: Sequence[Values]) -> Schedule:
    given = build(ScheduleArguments, *layers)
    return Schedule.of(given.schedule, given.schedule_params, given.warmup)


def make_data(
    data: DataArguments, reading: ReadingArguments, source: ModelSource, given: Values, warns: bool
) -> H5Data:
    """The reader of the files. `warns`: whether this rank logs that a function of the model file is not used."""
    return H5Data(
        data.batch,
        _choose_dataset("features", data.features_name, source.features, given, warns),
        _choose_dataset("labels", data.labels_name, source.labels, given, warns),
        reading.preload_data,
        cache=reading.cache_data,
        copy_command=reading.copy_command,
        **named(reading, "feature_columns", "label_columns", "sample_axis", "sample_weights_name"),
        class_weights=data.class_weights or None,
        ignore_label=data.ignore_label,
    )


def _choose_dataset(what: str, name: str, of_model: Any, given: Values, warns: bool) -> Any:
    """The dataset that an option names, else the model's. The model's function stays with the model's dataset."""
    if f"{what}_name" not in given:
        return of_model or name
    if isinstance(of_model, (tuple, list)) and of_model:
        if str(of_model[0]).strip("/") == name.strip("/"):
            return of_model
        if warns:
            LOG.warning(
                "--%s-name %s is read without the function that get_%s() of the model gives for '%s': "
                "to apply it, change the name there",
                what, name, what, of_model[0],
            )  # fmt: skip
    return name
