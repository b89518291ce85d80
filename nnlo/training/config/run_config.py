"""`RunConfig`: the settings of one training, whether they come from the command line or from Python."""

from __future__ import annotations

import os
from collections import ChainMap
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from nnlo.adapter import is_keras, keras_adapter
from nnlo.combinations import FOLDER, SHUFFLE, Facts, check_rules
from nnlo.data.cut import SampleSizes
from nnlo.data.fold import Fold
from nnlo.data.partition import parse_classes
from nnlo.errors import OptionsError
from nnlo.observer import Observer
from nnlo.optim import Schedule
from nnlo.optim.schedules import SchedulerFunction
from nnlo.options import Options, build_options, flag_of
from nnlo.storage.io.export import resolve_export_formats
from nnlo.training.callbacks import Callback, check_callbacks
from nnlo.training.config.checkpoint import CheckpointArguments
from nnlo.training.config.core import DataArguments, OutputArguments, ScheduleArguments, TrainingArguments
from nnlo.training.config.devices import DeviceArguments
from nnlo.training.config.faults import FaultToleranceArguments, choose_start_timeout
from nnlo.training.config.monitoring import MonitoringArguments, TrackingArguments
from nnlo.training.config.ranks import RanksArguments
from nnlo.training.config.reading import DataLoadingArguments
from nnlo.training.config.scored_set import VALIDATION_SET, ScoredSet
from nnlo.training.config.weights import WeightsArguments
from nnlo.training.replay import ReplayArguments
from nnlo.training.stopping import EarlyStopping, StoppingRule, make_stopping_rules

SECTIONS: dict[str, type[Options]] = {
    "training": TrainingArguments,
    "data": DataArguments,
    "data_loading": DataLoadingArguments,
    "ranks": RanksArguments,
    "devices": DeviceArguments,
    "fault_tolerance": FaultToleranceArguments,
    "checkpoints": CheckpointArguments,
    "replay": ReplayArguments,
    "output": OutputArguments,
    "observation": MonitoringArguments,
    "tracking": TrackingArguments,
}
#: The keywords of `MPIManager` whose options have other names.
OPTION_NAMES = {"num_epochs": "epochs", **{f"num_{name}": f"n_{name}" for name in ("masters", "processes", "servers")}}
#: Keywords that take more than their options do: any truth value, any path-like object, a number as a name.
_CONVERSIONS: dict[str, Callable[[Any], Any]] = {
    **dict.fromkeys(("overwrite", "save_model", "report", "model_accuracy", "worker_accuracy"), bool),
    **dict.fromkeys(("checkpoint", "restore", "record", "replay"), lambda path: path and os.fspath(path)),
    "trial_name": lambda name: None if name is None else str(name),
    "shuffle_buffer": lambda size: int(size) if isinstance(size, float) and size.is_integer() else size,
    "keep_best": lambda words: words if isinstance(words, str) else tuple(words),
}
#: Keywords that set the attribute of their name, and no option. The flag --verbose sets the log level instead.
_ATTRIBUTE_KEYWORDS = ("verbose", "is_trial", "downpour_reason", "shares_gpu", "scored_set", "scheduler", "delay")


@dataclass(frozen=True, kw_only=True)
class RunConfig:
    """How to train, apart from the model, the data and the algorithm.

    The first attributes are option sections, which hold the defaults and check their values. The others take the
    place of options for which Python can pass more than a command line.

    Attributes:
        folder: The output folder; None to write no files.
        train_split: The share of the samples to train on, or the fold to validate on.
        sample_sizes: The sizes of the training samples, or the name of their dataset in the files.
        warmup_steps: The steps of a warm-up before the `schedule`, or below 1 their share of all steps.
        has_warmup: Whether the user has set its warm-up, even to 0.
        scheduler: A function from the optimizer to a scheduler of torch's.
        scheduler_interval: When the scheduler is stepped; None to let the set-up choose.
        ema: The decay of the weights' moving average.
        exports: The formats to export the model in.
        start_timeout: The seconds that a backend of torch.distributed may take to start.
        is_trial: Whether the run is a trial of a search.
        scored_set: What messages call the data that are scored.
        delay: A function from a rank's number to the extra seconds for its next batch.
        arguments: Further entries for the arguments that the history records.
        facts: What is known of the run, for the rules of `nnlo.combinations`.
        default_flags: The options whose values are not the user's choice, but that of a model or a data set.
        downpour_reason: What names Downpour, apart from the options, if they name no mode; "" if nothing does.
        shares_gpu: In a trial, whether the search has given this rank's GPU to another rank too.
        splits_by_mode: Whether the mode "split", named or by default, has turned on `split_batches`. The devices then
            decide whether rank 0 trains and who validates, which the option itself would settle.
    """

    training: TrainingArguments
    data: DataArguments
    data_loading: DataLoadingArguments
    ranks: RanksArguments
    devices: DeviceArguments
    fault_tolerance: FaultToleranceArguments
    checkpoints: CheckpointArguments
    replay: ReplayArguments
    output: OutputArguments
    observation: MonitoringArguments
    tracking: TrackingArguments

    folder: str | os.PathLike[str] | None
    train_split: float | Fold | None
    sample_sizes: SampleSizes | str | None
    schedule: Schedule
    warmup_steps: float | None
    has_warmup: bool
    scheduler: SchedulerFunction | None = None
    scheduler_interval: str | None
    ema: float | None
    rules: tuple[StoppingRule, ...]
    exports: tuple[str, ...]
    callbacks: tuple[Callback, ...]
    start_timeout: float
    verbose: bool = False
    is_trial: bool = False
    scored_set: ScoredSet = VALIDATION_SET
    delay: Callable[[int], float] | None = None
    arguments: Mapping[str, Any]
    facts: Facts
    default_flags: frozenset[str]
    downpour_reason: str = ""
    shares_gpu: bool = False
    splits_by_mode: bool = False

    def __post_init__(self) -> None:
        check_callbacks(self.callbacks)
        check_rules(self.facts)

    @property
    def keeps_order(self) -> bool:
        """Whether the user has turned shuffling off."""
        return self.data.shuffle is False

    @property
    def restores_best(self) -> bool:
        """Whether the run ends with its best weights, as it does by default with nnlo's early stopping."""
        if self.training.restore_best_weights is None:
            return any(isinstance(one, EarlyStopping) for one in (*self.callbacks, *self.rules))
        return self.training.restore_best_weights

    @property
    def may_checkpoint(self) -> bool:
        """Whether the run may write or read a checkpoint, if only a rescue checkpoint beside its output files."""
        return self.checkpoints.is_used or (self.folder is not None and not self.is_trial)

    def describe_schedule(self) -> dict[str, Any]:
        """The schedule and its warm-up, as the history records them."""
        warmup = {} if self.warmup_steps is None else {"warmup_steps": self.warmup_steps}
        return self.schedule.recorded() | warmup

    @classmethod
    def of(cls, *layers: Mapping[str, Any], **keywords: Any) -> RunConfig:
        """Build and check a configuration; what is not given has its default.

        Args:
            layers: Options by name; earlier layers take precedence.
            keywords: Keyword arguments of `MPIManager`, which take precedence over all layers.

        Raises:
            OptionsError: If a value is invalid, or contradicts another.
        """
        keywords |= {name: convert(keywords[name]) for name, convert in _CONVERSIONS.items() if name in keywords}
        overrides = {OPTION_NAMES.get(name, name): value for name, value in keywords.items()}
        if overrides.get("classes") is not None:
            parse_classes(overrides["classes"])
        callbacks = overrides.pop("callbacks", ())
        if isinstance(callbacks, Callback) or is_keras(callbacks, "Callback"):
            raise OptionsError(f"callbacks must be a list: give [{type(callbacks).__name__}()]")
        attributes = {name: overrides.pop(name) for name in _ATTRIBUTE_KEYWORDS if name in overrides}
        arguments = overrides.pop("arguments", None) or {}
        fold = overrides.pop("train_split") if isinstance(overrides.get("train_split"), Fold) else None
        sizes = None
        if not isinstance(overrides.get("sample_sizes"), str | None):
            sizes = SampleSizes.of(overrides.pop("sample_sizes"))
        options: dict[str, Any] = dict(ChainMap(overrides, *map(dict, layers)))
        if Observer.current:
            options = Observer.current.begin_training(options | {"is_trial": attributes.get("is_trial", False)})
            callbacks = ()
            attributes["verbose"] = False
        if options.get("split_batches"):
            options.setdefault("master_trains", True)
        schedule = Schedule.of(options.pop("schedule")) if "schedule" in overrides else None
        schedule_options = build_options(ScheduleArguments, options)
        if schedule is None:
            schedule = Schedule.of(schedule_options.schedule, schedule_options.schedule_params, schedule_options.warmup)
        folder = options.pop("output", str(OutputArguments.output))
        exports = resolve_export_formats(options.pop("export", WeightsArguments.export))
        rules = make_stopping_rules(options.pop("early_stopping", None), options.pop("target_metric", None))
        sections: dict[str, Any] = {name: build_options(kind, options) for name, kind in SECTIONS.items()}
        facts: dict[str, Any] = {}
        for section in (schedule_options, *sections.values()):
            facts |= section.facts()
        facts |= {FOLDER: folder is not None, "--export": bool(exports), "--n-fold": fold is not None}
        for rule in rules:
            if isinstance(rule, EarlyStopping):
                rule.set_run_min_delta(sections["training"].min_delta or 0.0)
                facts["--early-stopping"] = True
        facts["--sample-sizes"] |= sizes is not None
        facts["--warmup"] |= schedule.warmup > 0
        facts["--tensorboard"] = options.get("tensorboard") is not None
        facts[SHUFFLE] = sections["data"].shuffle is True
        defaults = options.keys() - overrides.keys() - set(layers[0] if layers else ())
        if "num_epochs" in keywords:  # which `MPIManager` requires, also with `rounds`
            defaults.add("epochs")
        return cls(
            **sections,
            **attributes,
            facts=facts,
            default_flags=frozenset(map(flag_of, defaults)),
            folder=folder,
            train_split=sections["data_loading"].train_split if fold is None else fold,
            sample_sizes=sizes or sections["ranks"].sample_sizes,
            schedule=schedule,
            warmup_steps=schedule_options.warmup_steps,
            has_warmup="warmup" in options or schedule.warmup > 0 or schedule_options.warmup_steps is not None,
            scheduler_interval=schedule_options.scheduler_interval,
            ema=schedule_options.ema,
            rules=tuple(rules),
            exports=exports,
            callbacks=_join_keras_callbacks(list(callbacks)),
            start_timeout=choose_start_timeout(options),
            arguments=arguments,
        )


def _join_keras_callbacks(callbacks: list[Any]) -> tuple[Callback, ...]:
    """The callbacks, with all of Keras' joined into one at the end."""
    own = [callback for callback in callbacks if not is_keras(callback, "Callback")]
    if of_keras := [callback for callback in callbacks if is_keras(callback, "Callback")]:
        own.append(keras_adapter().wrap_callbacks(of_keras))
    return tuple(own)
