"""`Algo`: the training algorithm, its optimizer, the loss and the metrics."""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from torch.optim import SGD

from nnlo import combinations as terms
from nnlo.algos import MODES, Algorithm, Mode, Pattern, ServerAlgorithm
from nnlo.algos.worker_optimizer import WorkerOptimizerOptions
from nnlo.combinations import Facts, check_rules, describe_option
from nnlo.errors import OptionsError
from nnlo.logs import RunWarnings
from nnlo.model import ModelBuilder, get_amp, get_loss, get_metrics
from nnlo.model.batch_step import StepFunction
from nnlo.model.label_weights import Weighting
from nnlo.model.losses import DEFAULT_LOSS
from nnlo.optim import OPTIMIZERS, Clip, OptimizerSpec
from nnlo.optim.spec import MODEL_OPTIMIZER, GivenOptimizer, check_optimizer, optimizer_name
from nnlo.options import Options, fields_of, flag_of
from nnlo.training.config.core import (
    ModelArguments,
    OptimizerArguments,
    ScheduleArguments,
    TrainingArguments,
    check_mode_options,
)
from nnlo.training.config.legacy_algo import read_legacy_arguments
from nnlo.training.config.newer_options import describe_mode_options
from nnlo.training.metric_monitor import custom_modes
from nnlo.training.scale import AutoScale, has_rate


class _UnchosenName(str):
    """A name that was not chosen, and so gives way to a model's `get_optimizer` or to an implied mode."""


DEFAULT_OPTIMIZER: str = _UnchosenName("sgd")
_DEFAULT_MODE: str = _UnchosenName(TrainingArguments.mode)


class Algo:
    """How `MPIManager` trains a model: the mode, the optimizer, the loss and the metrics, with their settings.

    Args:
        optimizer: The name or class of a torch optimizer, or a function from the model to an optimizer; by default the
            model's `get_optimizer`, if it has one. In modes with a `worker_optimizer`, a class or function stands for
            the workers' optimizer. None, or the default, for modes without an optimizer.
        mode: The algorithm, by name.
        loss: A Keras name, a class of torch.nn, "module:callable" or a function of (output, labels). By default the
            `loss` of the model's output or, if it has none, "categorical_crossentropy".
        metrics: Names, "module:callable", functions of (output, labels), or objects with `update`, `compute` and
            `reset`; as a dict, by their names in the history. Accuracy by default if the loss is for classification.
        output_kind: Whether the model returns "logits", "probabilities" or "log_probabilities", for metrics beside a
            loss function or a step of your own. By default, nnlo tries the model with random weights.
        class_axis: The axis of the output on which metrics such as `acc` and `f1` find the classes, 1 or -1, beside a
            loss of your own or the model's. By default the one that the labels of a first batch fit, or else 1.
        class_weights: The weights of the classes in the loss and the metrics: a number for each, a dict with the
            weights that are not 1, or "balanced".
        ignore_label: The value of labels that count in neither the loss nor the metrics.
        step: A function of (model, batch) in place of `loss(model(x), y)`. It returns the loss, or a dict with "loss",
            further numbers to record and, optionally, "samples", the batch's weight in means.
        validation_step: A function like `step` for validation; by default, `step` itself.
        validate_every: Also validates after every so many batches, not only at the ends of epochs; 0 for never.
        clip_norm: Limits the norm of the gradient that the optimizer gets.
        clip_value: Limits each element of that gradient.
        amp: The workers' mixed precision, "bf16" or "fp16".
        fused: Uses torch's fused optimizer step, which is faster and differs from the plain step in the last bits.
        scale: "auto" fits the learning rate, its warm-up and how updates are combined to the number of workers; "off"
            does not. By default "auto", unless there is a learning rate, a scheduler, or an optimizer from the user's
            code.
        mode_options: The mode's settings as one object, instead of keywords.
        **options: Settings of the optimizer (`lr` or `learning_rate`, `momentum`, `weight_decay`, ...) or of the mode,
            by the names of its flags (`sync_every=4`). `elastic_force` differs from its flag: it is not divided by
            the number of workers.

    Raises:
        OptionsError: For settings that neither the optimizer nor the mode has.

    Example:
        >>> algo = nnlo.Algo("adam", lr=0.002, loss="mse", clip_norm=1.0)
        >>> elastic = nnlo.Algo(None, mode="easgd", elastic_momentum=0.9, sync_every=4)
        >>> elastic.mode_options.sync_every
        4
    """

    def __init__(
        self,
        optimizer: str | Callable[..., Any] | None = DEFAULT_OPTIMIZER,
        *,
        mode: str = _DEFAULT_MODE,
        loss: str | Callable[..., Any] | None = DEFAULT_LOSS,
        metrics: Sequence[Any] | Mapping[str, Any] | None = None,
        output_kind: str | None = None,
        class_axis: int | None = None,
        class_weights: Any = None,
        ignore_label: int | None = None,
        step: StepFunction | None = None,
        validation_step: StepFunction | None = None,
        validate_every: float | None = None,
        clip_norm: float | None = None,
        clip_value: float | None = None,
        amp: str | None = None,
        fused: bool = OptimizerArguments.fused,
        scale: str | None = None,
        mode_options: Options | None = None,
        **options: Any,
    ) -> None:
        if isinstance(validate_every, float) and 1 <= validate_every < math.inf:  # NNLO's scripts give samples / batch
            validate_every = math.ceil(validate_every)
        validate_every = TrainingArguments.from_keywords(validate_every=validate_every).validate_every
        self.mode = str(MODES.canonical(mode))
        self._has_default_mode = mode is _DEFAULT_MODE
        with RunWarnings() as self.warnings:
            optimizer, options = read_legacy_arguments(optimizer, self.mode, options)
        mode_spec = MODES[self.mode]
        names = [field.name for field in fields_of(mode_spec.options)]
        self._scale = ScheduleArguments(scale=scale).scale
        #: The settings that the user has chosen, by name, as opposed to the defaults of a mode or a model.
        self.chosen: Mapping[str, Any] = {**_changed_options(mode_options), **options}
        #: The defaults in the user's model file; None unless nnlo may make the steps synchronous for a recipe.
        self.recipe_defaults: Mapping[str, Any] | None = None
        is_unset = optimizer is DEFAULT_OPTIMIZER or optimizer is None
        self._has_default_optimizer = is_unset and "worker_optimizer" not in options
        self.is_optimizer_chosen = not self._has_default_optimizer or "worker_optimizer" in self.chosen
        optimizer = None if optimizer is None else check_optimizer(optimizer)
        if "worker_optimizer" in options:
            check_optimizer(options["worker_optimizer"])
        elif callable(optimizer) and "worker_optimizer" in names and mode_options is None:
            given = {name: options.pop(name) for name in list(options) if name not in names}
            given |= options.get("worker_optimizer_params", {})
            options |= {"worker_optimizer": optimizer, "worker_optimizer_params": given}
            optimizer = None
        if "worker_optimizer" in names and mode_options is not None:
            self._has_default_optimizer = False
        if mode_options is None:
            mode_options = mode_spec.options.from_keywords(
                **{name: options.pop(name) for name in names if name in options}
            )
        self.mode_options = mode_options
        self.loss = get_loss(loss)
        model = ModelArguments.from_keywords(output_kind=output_kind, class_axis=class_axis)
        batch_step = replace(self.loss.step, training=step, validation=validation_step)
        batch_step = replace(batch_step, output_kind=model.output_kind, class_axis=model.class_axis)
        self.loss = self.loss.with_step(batch_step)
        self.weighting = Weighting.of(False, class_weights, ignore_label)
        self.has_default_metrics = metrics is None
        default_metrics = ("acc",) if self.loss.classifies else ()
        self.metrics = get_metrics(default_metrics if metrics is None else metrics, self.loss)
        self.validate_every = validate_every
        self.algorithm: Algorithm = mode_spec.build(self.mode_options)
        self.amp = get_amp(amp)
        clip = self._clip = Clip(clip_norm, clip_value)
        self._given_settings = options
        self._given_optimizer = optimizer
        settings = {**_optimizer_defaults(mode_spec, optimizer, options), **options}
        self.optimizer = self._make_optimizer(optimizer, settings, fused, clip) if mode_spec.needs_optimizer else None
        if not mode_spec.needs_optimizer and optimizer is not None and optimizer_name(optimizer) != DEFAULT_OPTIMIZER:
            raise OptionsError(f"--optimizer {optimizer_name(optimizer)} is not read by --mode {self.mode}: drop it")
        check_rules(self.facts())
        if options and not mode_spec.needs_optimizer:
            raise OptionsError(f"--mode {self.mode} has no setting '{min(options)}': it has {_join_flags(names)}")

    def facts(self) -> Facts:
        """The mode and its settings as terms of `nnlo.combinations`."""
        mode = MODES[self.mode]
        conflict = None
        if isinstance(self.algorithm, ServerAlgorithm):
            conflict = self.algorithm.slicing_conflict(clips_norm=self._clip.norm is not None)
        of_mode = describe_mode_options(self.mode_options)
        return {
            **of_mode,
            **describe_option("mode", self.mode, None),
            "--clip-norm": self._clip.norm is not None,
            "--clip-value": self._clip.value is not None,
            "--amp": self.amp is not None,
            "--scale auto": self._scale == "auto",
            "optimizer": self.optimizer.name if self.optimizer else of_mode.get("worker_optimizer", ""),
            "slicing_conflict": conflict,
            terms.UNSLICEABLE: conflict is not None,
            terms.OPTIMIZER: mode.needs_optimizer,
            terms.GRADIENTS: mode.clips,
            terms.WORKER_OPTIMIZER: self.algorithm.worker_optimizer is not None,
            terms.SERVER: self.algorithm.pattern is Pattern.SERVER,
            terms.COLLECTIVE: self.algorithm.pattern is Pattern.COLLECTIVE,
            terms.GRAPH: self.algorithm.pattern is Pattern.GOSSIP,
        }

    def with_model_metrics(self, metrics: Any) -> Algo:
        """This algorithm with a model's own metrics, if any, in place of the default metrics. Raises OptionsError."""
        if metrics is None:
            return self
        algo = copy.copy(self)
        own_metrics = () if self.has_default_metrics else self.metrics
        both = (*get_metrics(metrics, self.loss), *own_metrics)
        algo.metrics = tuple({metric.name: metric for metric in both}.values())
        algo.has_default_metrics = False
        return algo

    def as_synchronous(self) -> Algo:
        """This algorithm with `synchronous=True`. Raises OptionsError if its mode cannot be so."""
        if self.algorithm.synchronous:
            return self
        if not hasattr(self.mode_options, "synchronous"):
            raise OptionsError(f"synchronous is not read by --mode {self.mode}: drop it")
        changes: dict[str, Any] = {"synchronous": True}
        algo = copy.copy(self)
        algo.chosen = {**self.chosen, **changes}
        algo.mode_options = replace(self.mode_options, **changes)
        algo.algorithm = MODES[self.mode].build(algo.mode_options)
        return algo

    def with_default_mode(self, mode: str) -> Algo:
        """This algorithm in `mode`, unless a mode was named. Raises OptionsError for a setting that `mode` lacks."""
        if not self._has_default_mode:
            return self
        settings = _changed_options(self.mode_options)
        check_mode_options(mode, settings)
        algo = copy.copy(self)
        algo.mode = mode
        algo.mode_options = MODES[mode].options(**settings)
        algo.algorithm = MODES[mode].build(algo.mode_options)
        return algo

    def for_builder(self, builder: ModelBuilder) -> Algo:
        """This algorithm with the builder's `get_optimizer`, unless an optimizer was chosen. Raises OptionsError."""
        if builder.get_optimizer is None or not self._has_default_optimizer:
            return self
        algo = copy.copy(self)
        if self.optimizer is not None:
            algo._given_optimizer = MODEL_OPTIMIZER
            algo.optimizer = OptimizerSpec.of(MODEL_OPTIMIZER, self._given_settings, clip=self.optimizer.clip)
        elif isinstance(self.mode_options, WorkerOptimizerOptions):
            algo.mode_options = replace(self.mode_options, worker_optimizer=MODEL_OPTIMIZER)
            algo.algorithm = MODES[self.mode].build(algo.mode_options)
        else:
            raise OptionsError(
                f"the model has get_optimizer(), which --mode {self.mode} cannot use: choose another mode, such "
                "as allreduce, easgd or local"
            )
        return algo

    @property
    def has_user_rate(self) -> bool:
        """Whether the user's options, optimizer or model file set the learning rate."""
        name = getattr(self.mode_options, "worker_optimizer", self._given_optimizer)
        return has_rate(self.chosen) or brings_rate(name) or has_rate(self.recipe_defaults or {})

    def auto_scale(self, has_scheduler: bool, has_warmup: bool) -> AutoScale | None:
        """The request to scale a run, which may have a scheduler or a warm-up of the user's; None if it is off."""
        gives_rate = has_scheduler or self.has_user_rate
        is_for_recipe = False
        if self.recipe_defaults is not None:
            is_for_recipe = gives_rate or _is_sgd_with_momentum(self.optimizer)
        keeps_rate = gives_rate and not self._scale
        if self._scale == "off" or (keeps_rate and not is_for_recipe):
            return None
        given = {name for name, value in self.chosen.items() if value is not None}
        return AutoScale(
            MODES[self.mode], self.mode_options, given, self._scale == "auto", not has_warmup, is_for_recipe, keeps_rate
        )

    def _make_optimizer(
        self, name: GivenOptimizer | None, settings: dict[str, Any], fused: bool, clip: Clip
    ) -> OptimizerSpec:
        if name is None:
            raise OptionsError(f"--mode {self.mode} needs an optimizer: choose one of {', '.join(OPTIMIZERS)}")
        try:
            return OptimizerSpec.of(name, settings, fused, clip)
        except OptionsError as error:
            names = [field.name for field in fields_of(type(self.mode_options))]
            raise OptionsError(f"{error}; --mode {self.mode} has {_join_flags(names)}") from None

    def recorded(self) -> dict[str, Any]:
        """The settings as plain values, for the history."""
        optimizer = self.optimizer
        return {
            "mode": self.mode,
            **self.mode_options.recorded(),
            "loss": self.loss.name,
            "metrics": [metric.name for metric in self.metrics],
            **({"metric_modes": modes} if (modes := custom_modes(self.metrics)) else {}),
            "validate_every": self.validate_every,
            "amp": self.amp and str(self.amp).removeprefix("torch."),
            "optimizer": optimizer and {"name": optimizer.name, **optimizer.settings, "fused": optimizer.fused},
            "clip_norm": optimizer and optimizer.clip.norm,
            "clip_value": optimizer and optimizer.clip.value,
        }


def brings_rate(optimizer: GivenOptimizer | None) -> bool:
    """Whether an optimizer is a function of the user's, or a class other than torch's, and so has its own rate."""
    if not callable(optimizer):
        return optimizer == MODEL_OPTIMIZER
    return not (isinstance(optimizer, type) and optimizer.__module__.startswith("torch.optim."))


def _is_sgd_with_momentum(optimizer: OptimizerSpec | None) -> bool:
    if optimizer is None or optimizer.kind is None:
        return False
    return issubclass(optimizer.kind.torch_class, SGD) and bool(optimizer.settings.get("momentum"))


def _changed_options(options: Options | None) -> dict[str, Any]:
    """Those of these options that do not have their defaults."""
    if options is None:
        return {}
    values = ((field, getattr(options, field.name)) for field in fields_of(type(options)))
    return {field.name: value for field, value in values if value not in (field.default, {})}


def _optimizer_defaults(
    mode_spec: Mode, optimizer: GivenOptimizer | None, settings: Mapping[str, Any]
) -> dict[str, Any]:
    """The mode's defaults for `lr` and `momentum`; none for another optimizer, or if `learning_rate` is given."""
    if (
        callable(optimizer)
        or str(optimizer).lower() != mode_spec.defaults.get("optimizer")
        or "learning_rate" in settings
    ):
        return {}
    return {name: value for name, value in mode_spec.defaults.items() if name in ("lr", "momentum")}


def _join_flags(names: Sequence[str]) -> str:
    """The flags of these options, for a message."""
    return ", ".join(flag_of(name) for name in sorted(names)) or "none"
