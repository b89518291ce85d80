"""`Algo`: the training algorithm, its optimizer, the loss and the metrics."""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any

import torch

from nnlo import combinations as terms
from nnlo.algos import MODES, Algorithm, Pattern, ServerAlgorithm
from nnlo.algos.worker_optimizer import WorkerOptimizerOptions
from nnlo.combinations import Facts, check_rules, describe_option
from nnlo.errors import OptionsError
from nnlo.logs import LOG, RunWarnings
from nnlo.model import ModelBuilder, get_amp, get_loss, get_metrics
from nnlo.model.batch_step import StepFunction
from nnlo.model.label_weights import Weighting
from nnlo.model.losses import DEFAULT_LOSS
from nnlo.optim import OPTIMIZERS, Clip, OptimizerSpec
from nnlo.optim.spec import MODEL_OPTIMIZER, GivenOptimizer, check_optimizer, optimizer_name
from nnlo.options import Options, fields_of, flag_of, parse_params
from nnlo.runtime.launcher import launched_rank
from nnlo.training.config.core import (
    DOWNPOUR,
    SPLIT_MODE,
    ModelArguments,
    OptimizerArguments,
    ScheduleArguments,
    TrainingArguments,
    check_mode_options,
    find_downpour_setting,
    name_mode,
)
from nnlo.training.metric_monitor import custom_modes
from nnlo.training.scale import AutoScale, has_rate

_GEM_SETTINGS = {"learning_rate": "gem_lr", "momentum": "gem_momentum", "kappa": "gem_kappa"}
#: NNLO's defaults, which its scripts pass on with any optimizer.
_ELASTIC_DEFAULTS = {"elastic_lr": 1.0, "elastic_momentum": 0}


class _UnchosenName(str):
    """Marks a default name. Unlike the same name from the user, it gives way to the model's or the mode's own."""


DEFAULT_OPTIMIZER: str = _UnchosenName(OptimizerArguments.optimizer)


class Algo:
    """How `MPIManager` trains a model: the mode, the optimizer, the loss and the metrics, with their settings.

    The mode is the distributed algorithm, such as "downpour" or "easgd": what the ranks exchange, and who steps. An
    `Algo` holds only settings, and checks them when it is created. Every rank creates the same `Algo`.

    Args:
        optimizer: The name or class of a torch optimizer, or a function from the model to an optimizer. By default, the
            builder's `get_optimizer`, a compiled Keras model's own, or else "adam". In modes with a `worker_optimizer`,
            it stands for the workers' optimizer. In modes without an optimizer, omit it or give None.
        mode: The name of the algorithm. By default "split": the workers share each batch and take the steps of one
            process. A setting that only "downpour" has, such as `pipeline`, names that mode.
        loss: A Keras name, a class of torch.nn, "module:callable" or a function of (output, labels). By default, the
            `loss` in the model's output, or else "categorical_crossentropy".
        metrics: Names, "module:callable", functions of (output, labels), or objects with `update`, `compute` and
            `reset`. The keys of a dict name the metrics in the history. By default, accuracy if the loss is for
            classification.
        output_kind: Whether the model returns "logits", "probabilities" or "log_probabilities". Metrics need this with
            a loss function or a step of your own. By default, nnlo tries the model with random weights.
        class_axis: The axis of the output that has the classes, 1 or -1. Metrics such as `acc` and `f1` need this with
            a loss of your own or the model's. By default, the axis that fits the labels of a first batch, or else 1.
        class_weights: The weights of the classes in the loss and the metrics: a number for each class, a dict with the
            weights that are not 1, or "balanced".
        ignore_label: The value of labels that count in neither the loss nor the metrics.
        step: A function of (model, batch) in place of `loss(model(x), y)`. It returns the loss, or a dict with "loss",
            further numbers to record and, optionally, "samples", the batch's weight in means.
        validation_step: A function like `step` for validation; by default, `step` itself.
        validate_every: Validates after every so many batches, besides the ends of epochs; 0 turns validation off.
        clip_norm: Limits the norm of the gradient that the optimizer gets.
        clip_value: Limits each element of the gradient that the optimizer gets.
        amp: The workers' mixed precision, "bf16" or "fp16".
        fused: Uses torch's fused optimizer step, which is faster and differs from the plain step in the last bits.
        scale: "auto" fits the learning rate, its warm-up and how updates are combined to the number of workers; "off"
            does not. By default "auto", unless you give a learning rate, a scheduler, or an optimizer from your own
            code.
        mode_options: The mode's settings as one object, instead of keywords.
        **options: Settings of the optimizer (`lr` or `learning_rate`, `momentum`, `weight_decay`, ...) or of the mode,
            by the names of their flags (`sync_every=4`). `elastic_force` differs from its flag: it is not divided by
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
        mode: str | None = None,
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
        self.validate_every = TrainingArguments.from_keywords(validate_every=validate_every).validate_every
        self._is_mode_given = mode is not None
        #: What has named Downpour, in words that can follow "because of"; "" unless `mode` was left to nnlo.
        self.downpour_reason = ""
        if mode is None:
            self.downpour_reason = find_downpour_setting([*options, *_changed_options(mode_options)])
            if type(mode_options) is MODES[DOWNPOUR].options:
                self.downpour_reason = self.downpour_reason or "mode_options"
        self.mode = str(name_mode(mode or (DOWNPOUR if self.downpour_reason else SPLIT_MODE)))
        with RunWarnings() as self.warnings:
            optimizer, options = _read_legacy_arguments(optimizer, self.mode if mode else DOWNPOUR, options)
        self._scale = ScheduleArguments(scale=scale).scale

        #: The settings that the user has chosen, by name, as opposed to the defaults of a mode or a model.
        self.chosen: Mapping[str, Any] = {**_changed_options(mode_options), **options}
        #: Whether the user has named an optimizer, for the centre weights or for the workers.
        self.is_optimizer_chosen = not _is_default(optimizer) or "worker_optimizer" in self.chosen
        #: The warning that the mode does not use the model's optimizer; "" if none is due.
        self.unused_optimizer = ""

        self._divide_settings(optimizer, options, mode_options)

        plain_loss = get_loss(loss)
        model = ModelArguments.from_keywords(output_kind=output_kind, class_axis=class_axis)
        batch_step = replace(plain_loss.step, training=step, validation=validation_step)
        batch_step = replace(batch_step, output_kind=model.output_kind, class_axis=model.class_axis)
        self.loss = plain_loss.with_step(batch_step)
        self.weighting = Weighting.of(False, class_weights, ignore_label)
        self.has_default_metrics = metrics is None
        default_metrics = ("acc",) if self.loss.classifies else ()
        self.metrics = get_metrics(default_metrics if metrics is None else metrics, self.loss)

        self._build_algorithm_and_optimizer(amp, clip_norm, clip_value, fused)

    def _divide_settings(
        self, optimizer: str | Callable[..., Any] | None, options: dict[str, Any], mode_options: Options | None
    ) -> None:
        """Move the mode's keywords from `options` into `self.mode_options`, and keep the rest for the optimizer."""
        names = self._list_mode_settings()
        workers_have_optimizer = "worker_optimizer" in names
        # A `mode_options` object settles the workers' optimizer, even if it has the default.
        is_settled = workers_have_optimizer and mode_options is not None
        self._accepts_model_optimizer = not (self.is_optimizer_chosen or is_settled)

        if optimizer is DEFAULT_OPTIMIZER:
            mode = MODES[self.mode]
            given = mode.defaults.get("optimizer", str(optimizer)) if mode.needs_optimizer else None
        else:
            given = None if optimizer is None else check_optimizer(optimizer)
        if "worker_optimizer" in options:
            check_optimizer(options["worker_optimizer"])
        elif not _is_default(optimizer) and workers_have_optimizer and mode_options is None:
            # The optimizer stands for that of the workers, and takes its settings along.
            params = {name: options.pop(name) for name in list(options) if name not in names}
            params.update(options.get("worker_optimizer_params", {}))
            name = given.lower() if isinstance(given, str) else given
            options.update(worker_optimizer=name, worker_optimizer_params=params)
            given = None

        if mode_options is None:
            keywords = {name: options.pop(name) for name in names if name in options}
            mode_options = MODES[self.mode].options.from_keywords(**keywords)
        self.mode_options: Options = mode_options
        self._given_optimizer: GivenOptimizer | None = given
        self._given_settings = options

    def _build_algorithm_and_optimizer(
        self, amp: str | None, clip_norm: float | None, clip_value: float | None, fused: bool
    ) -> None:
        """Set how gradients become steps, and refuse the settings that the mode cannot use."""
        mode = MODES[self.mode]
        self.algorithm: Algorithm = mode.build(self.mode_options)
        self.amp = get_amp(amp)
        self._clip = Clip(clip_norm, clip_value)

        given = self._given_optimizer
        self.optimizer: OptimizerSpec | None = None
        if mode.needs_optimizer:
            self.optimizer = self._make_optimizer(fused)
            if self.optimizer.is_flat:  # any other needs the model, so the set-up checks it
                self.algorithm.check_optimizer(self.optimizer.build(torch.zeros(1, device="cpu")).optimizer)
        elif given is not None and optimizer_name(given) != "sgd":  # which scripts for NNLO give in any mode
            instead = mode.instead.get("optimizer")
            advice = f"give only {instead}" if instead else "drop it"
            raise OptionsError(f"--optimizer {optimizer_name(given)} is not read by --mode {self.mode}: {advice}")

        check_rules(self.facts())
        if self._given_settings and not mode.needs_optimizer:
            flags = _join_flags(self._list_mode_settings())
            raise OptionsError(f"--mode {self.mode} has no setting '{min(self._given_settings)}': it has {flags}")

    def _make_optimizer(self, fused: bool) -> OptimizerSpec:
        """Return the optimizer with the user's settings, and the mode's defaults for the other settings."""
        given = self._given_optimizer
        if given is None:
            raise OptionsError(f"--mode {self.mode} needs an optimizer: choose one of {', '.join(OPTIMIZERS)}")
        of_mode = MODES[self.mode].defaults
        is_modes_optimizer = not callable(given) and str(given).lower() == of_mode.get("optimizer")
        defaults = {}
        if is_modes_optimizer and "learning_rate" not in self._given_settings:
            defaults = {name: value for name, value in of_mode.items() if name in ("lr", "momentum")}
        try:
            return OptimizerSpec.of(given, defaults | self._given_settings, fused, self._clip)
        except OptionsError as error:  # an unknown keyword may have been meant for the mode
            names = [field.name for field in fields_of(type(self.mode_options))]
            raise OptionsError(f"{error}; --mode {self.mode} has {_join_flags(names)}") from None

    def _list_mode_settings(self) -> list[str]:
        return [field.name for field in fields_of(MODES[self.mode].options)]

    def facts(self) -> Facts:
        """Describe the mode and its settings, for `nnlo.combinations` to refuse what cannot work together."""
        mode = MODES[self.mode]
        conflict = None
        if isinstance(self.algorithm, ServerAlgorithm):
            conflict = self.algorithm.slicing_conflict(clips_norm=self._clip.norm is not None)
        mode_facts = self.mode_options.facts()
        return {
            **mode_facts,
            **describe_option("mode", self.mode, None),
            f"--mode {MODES.canonical(self.mode)}": True,  # so that the rules of allreduce hold for split
            "--clip-norm": self._clip.norm is not None,
            "--clip-value": self._clip.value is not None,
            "--amp": self.amp is not None,
            "--scale auto": self._scale == "auto",
            "--scale off": self._scale == "off",
            "optimizer": self.optimizer.name if self.optimizer else mode_facts.get("worker_optimizer", ""),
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
        """Return an `Algo` that also has a model's own `metrics`, which replace the default metric.

        Raises:
            OptionsError: If a metric is invalid.
        """
        if metrics is None:
            return self
        algo = copy.copy(self)
        by_name = {metric.name: metric for metric in get_metrics(metrics, self.loss)}
        if not self.has_default_metrics:
            by_name |= {metric.name: metric for metric in self.metrics}
        algo.metrics = tuple(by_name.values())
        algo.has_default_metrics = False
        return algo

    def as_synchronous(self) -> Algo:
        """Return an `Algo` with `synchronous=True`. Raises OptionsError if the mode has no synchronous form."""
        if self.is_mode_open:
            return self.with_default_mode(DOWNPOUR, "--synchronous").as_synchronous()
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

    @property
    def is_mode_open(self) -> bool:
        """Whether nothing has named a mode so far; see `nnlo.training.default_mode`."""
        return not (self._is_mode_given or self.downpour_reason)

    def with_default_mode(self, mode: str, downpour_reason: str = "") -> Algo:
        """Return an `Algo` in `mode`, unless the user has given a mode.

        Raises:
            OptionsError: If the user has given a setting that `mode` lacks.
        """
        if self._is_mode_given:
            return self
        settings = _changed_options(self.mode_options)
        check_mode_options(mode, settings)
        algo = copy.copy(self)
        algo.mode = mode
        algo._is_mode_given = True
        algo.downpour_reason = downpour_reason
        algo.mode_options = MODES[mode].options(**settings)
        algo.algorithm = MODES[mode].build(algo.mode_options)
        return algo

    def with_split_batches(self) -> Algo:
        """Return the `Algo` for `split_batches=True`, with which "allreduce" is "split". Another given mode stays."""
        algo = copy.copy(self.with_default_mode(SPLIT_MODE))
        if MODES[algo.mode] is MODES[SPLIT_MODE]:
            algo.mode = SPLIT_MODE
        return algo

    def with_open_mode(self, downpour_reason: str) -> Algo:
        """Return this `Algo` as if it had been given no mode, and its settings had led to the mode that it has."""
        algo = copy.copy(self)
        algo._is_mode_given = False
        algo.downpour_reason = downpour_reason
        return algo

    def with_stored_optimizer(self, name: str | None) -> Algo:
        """Return an `Algo` that goes on with the SGD of a stored run, unless the user has chosen an optimizer."""
        if name != "sgd" or self.optimizer is None or not self._accepts_model_optimizer:
            return self
        if self._given_optimizer == MODEL_OPTIMIZER:
            return self
        algo = copy.copy(self)
        algo._accepts_model_optimizer = False
        algo._given_optimizer = name
        algo.optimizer = algo._make_optimizer(self.optimizer.fused)
        return algo

    def for_builder(self, builder: ModelBuilder) -> Algo:
        """Return an `Algo` that uses the builder's `get_optimizer`, unless the user has chosen an optimizer.

        A mode that has no place for an optimizer takes its own steps, and the result has `unused_optimizer`.
        """
        if builder.get_optimizer is None or not self._accepts_model_optimizer:
            return self
        algo = copy.copy(self)
        if self.optimizer is not None:
            algo._given_optimizer = MODEL_OPTIMIZER
            algo.optimizer = OptimizerSpec.of(MODEL_OPTIMIZER, self._given_settings, clip=self.optimizer.clip)
        elif isinstance(self.mode_options, WorkerOptimizerOptions):
            algo.mode_options = replace(self.mode_options, worker_optimizer=MODEL_OPTIMIZER)
            algo.algorithm = MODES[self.mode].build(algo.mode_options)
        else:
            algo.unused_optimizer = (
                f"--mode {self.mode} does not use the model's get_optimizer(), but steps of its own, whose rate is "
                f"{self.algorithm.rate_flag}: to use that optimizer, give --mode downpour or --mode easgd"
            )
        return algo

    @property
    def has_user_rate(self) -> bool:
        """Whether the user's options or optimizer set the learning rate."""
        name = getattr(self.mode_options, "worker_optimizer", self._given_optimizer)
        return has_rate(self.chosen) or brings_rate(name)

    def auto_scale(self, has_scheduler: bool, has_warmup: bool) -> AutoScale | None:
        """Return what `--scale auto` may fit to the number of workers; None if nothing is to be scaled.

        A scheduler of the user's sets the learning rate. Beside a warm-up of the user's, nnlo adds none.
        """
        if self._scale == "off":
            return None
        keeps_rate = (has_scheduler or self.has_user_rate) and not self._scale
        given = {name for name, value in self.chosen.items() if value is not None}
        return AutoScale(MODES[self.mode], self.mode_options, given, self._scale == "auto", not has_warmup, keeps_rate)

    def recorded(self) -> dict[str, Any]:
        """Return the settings as plain values, for the history."""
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


def _is_default(optimizer: object) -> bool:
    """Whether the argument `optimizer` was omitted or None. An "adam" that the user has written is a choice."""
    return optimizer is DEFAULT_OPTIMIZER or optimizer is None


def brings_rate(optimizer: GivenOptimizer | None) -> bool:
    """Whether an optimizer is a function of the user's, or a class other than torch's, and so has its own rate."""
    if not callable(optimizer):
        return optimizer == MODEL_OPTIMIZER
    return not (isinstance(optimizer, type) and optimizer.__module__.startswith("torch.optim."))


def _changed_options(options: Options | None) -> dict[str, Any]:
    """Return the settings in `options` that differ from their defaults, by name."""
    if options is None:
        return {}
    values = ((field, getattr(options, field.name)) for field in fields_of(type(options)))
    return {field.name: value for field, value in values if value not in (field.default, {})}


def _join_flags(names: Sequence[str]) -> str:
    """Return the flags of the options with these names, for a message."""
    return ", ".join(flag_of(name) for name in sorted(names)) or "none"


def _read_legacy_arguments(optimizer: Any, mode: str, options: dict[str, Any]) -> tuple[Any, dict[str, Any]]:
    """Translate the optimizer and the further keywords that a script for NNLO gives to `Algo`. Raises OptionsError."""
    options = dict(options)
    if isinstance(options.get("worker_optimizer_params"), str):
        options["worker_optimizer_params"] = parse_params(options["worker_optimizer_params"])
    if mode == "gem" and optimizer == "gem":
        optimizer = None
        for old, new in _GEM_SETTINGS.items():
            if old in options and new not in options:
                options[new] = options.pop(old)
    if mode in ("downpour", "gem"):
        name = options.pop("worker_optimizer", "sgd")
        if options.pop("worker_optimizer_params", None) or name != "sgd":
            message = f"worker_optimizer {name} is not used: in mode {mode}, workers take no steps of an optimizer"
            if mode == "gem" and name != "sgd" and not options.get("gem_adaptive"):
                message += "; for steps like Adam's, give gem_adaptive=True (--gem-adaptive) and a far lower rate"
            _warn(message)
    if mode == "easgd" and options.get("worker_optimizer", "sgd") != "sgd":
        for name, default in _ELASTIC_DEFAULTS.items():
            if options.get(name) == default and options.pop(name):
                _warn(f"{name} is for worker_optimizer sgd, and is not used: give worker_optimizer_params")
    return optimizer, options


def _warn(message: str) -> None:
    if launched_rank() == 0:
        LOG.warning("%s", message)
