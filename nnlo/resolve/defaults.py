"""Puts the defaults of the mode, the data set and the model beneath the options that the user has given."""

from __future__ import annotations

import json
from typing import Any

from nnlo.algos import MODES
from nnlo.algos.gem import GemOptions
from nnlo.algos.local_scaling import imitate_in_gem
from nnlo.algos.worker_optimizer import WorkerOptimizerOptions
from nnlo.errors import OptionsError
from nnlo.model.manual.trial import takes_optimizers
from nnlo.model.spec import ModelSpec
from nnlo.optim import OPTIMIZERS
from nnlo.optim.spec import MODEL_OPTIMIZER, SETTING_ALIASES, OptimizerSpec, optimizer_name
from nnlo.options import build_options, flag_of
from nnlo.resolve.option_set import OptionSet, Values
from nnlo.resolve.readers import VAL_NAME_OPTIONS
from nnlo.training.algo import Algo, brings_rate
from nnlo.training.config.applicable import drop_conflicting_defaults, drop_inapplicable
from nnlo.training.config.core import (
    OptimizerArguments,
    TrainingArguments,
    find_mode,
    model_option_names,
    optimizer_settings,
    option_names,
)
from nnlo.training.config.legacy import DUMMY_LOSS
from nnlo.training.default_mode import with_implied_mode
from nnlo.training.scale import format_option, has_rate

#: The options that name an optimizer. Those of easgd stand for its SGD.
OPTIMIZER_OPTIONS = ("optimizer", "worker_optimizer", "elastic_lr", "elastic_momentum")
#: Default options that hold only for the optimizer that they come with.
_OPTIMIZER_SETTINGS = ("lr", "momentum", "optimizer_params")


def model_defaults(option_set: OptionSet, source: ModelSpec) -> Values:
    """The model's default options. Raises OptionsError for one that models may not set, such as the output folder."""
    origin = f"get_model.defaults of model '{source.name}'"
    defaults = option_set.checked(source.defaults, origin)
    if forbidden := sorted(defaults.keys() - model_option_names()):
        raise OptionsError(f"{origin}: {flag_of(forbidden[0])} is for the command line alone: drop it there")
    if callable(defaults.get("optimizer")) or callable(defaults.get("worker_optimizer")):
        raise OptionsError(f"{origin}: an optimizer must be a name there: give its name, or define get_optimizer()")
    if source.get_optimizer is None:
        return defaults
    unread = (*_OPTIMIZER_SETTINGS, "weight_decay", "worker_optimizer_params", "elastic_lr", "elastic_momentum")
    kept = {name: value for name, value in defaults.items() if name not in unread}
    return {**kept, "optimizer": MODEL_OPTIMIZER, "worker_optimizer": MODEL_OPTIMIZER}


def drop_other_optimizer_defaults(defaults: Values, chosen: Values) -> Values:
    """A model's default options, without the settings of its optimizer if another optimizer is chosen."""
    model_optimizer = defaults.get("optimizer", OptimizerArguments.optimizer)
    if chosen.get("optimizer", model_optimizer) == model_optimizer:
        return dict(defaults)
    return {name: value for name, value in defaults.items() if name not in _OPTIMIZER_SETTINGS}


def resolve_layers(
    option_set: OptionSet, source: ModelSpec, dataset_defaults: Values, user_options: Values
) -> tuple[Values, ...]:
    """The given options, then the defaults of the mode, of the data set and of the model.

    Defaults that the given options replace in --optimizer-params, contradict or leave without effect, are dropped.
    Raises OptionsError.
    """
    if user_options.get("loss") == DUMMY_LOSS and source.training_step:
        user_options = {name: value for name, value in user_options.items() if name != "loss"}
    user_options = with_implied_mode(user_options)
    of_model = model_defaults(option_set, source)
    mode = find_mode(user_options, dataset_defaults, of_model)
    # A rate alone is refused: it would seem to be for the optimizer in the model's defaults, and be for SGD.
    names_optimizer = source.get_optimizer or user_options.keys() & {"optimizer", "worker_optimizer"}
    if names_optimizer and optimizes_on_workers({"mode": mode}):
        user_options = give_optimizer_to_workers(user_options)
    own_optimizer = {"optimizer": MODEL_OPTIMIZER} if source.get_optimizer else {}
    of_mode = mode_defaults(mode, {**own_optimizer, **user_options})
    of_model = drop_other_optimizer_defaults(of_model, {**of_mode, **user_options})
    if user_options.get("train_split", 1) != 1:  # which replaces the model's validation set
        of_model = {name: value for name, value in of_model.items() if name not in VAL_NAME_OPTIONS}
    of_model = {**of_model, **_replacement_rate(option_set, source, user_options)}
    defaults = drop_conflicting_defaults(mode, {**of_model, **dataset_defaults, **of_mode}, user_options)
    applicable = drop_inapplicable({**defaults, **user_options}, user_options, ())
    for name in user_options.get("optimizer_params", {}):
        applicable.pop(SETTING_ALIASES.get(name, name), None)
    layers = (of_mode, dataset_defaults, of_model)
    return user_options, *({name: applicable[name] for name in layer if name in applicable} for layer in layers)


def optimizes_on_workers(options: Values) -> bool:
    """Whether the mode of these options has no optimizer but that of its workers."""
    mode = MODES[options.get("mode", TrainingArguments.mode)]
    return not mode.needs_optimizer and "worker_optimizer" in option_names(mode.options)


def select_compiled_optimizer(mode: str) -> dict[str, str]:
    """The option by which a mode trains with the optimizer of `compile()`; empty if the mode takes no optimizer.

    To find a compiled optimizer, a search calls `get_model` one extra time, on one rank.
    """
    if optimizes_on_workers({"mode": mode}):
        return {"worker_optimizer": MODEL_OPTIMIZER}
    return {"optimizer": MODEL_OPTIMIZER} if MODES[mode].needs_optimizer else {}


def give_optimizer_to_workers(options: Values) -> dict[str, Any]:
    """The options for a mode whose workers have the only optimizer: `optimizer` and its settings become theirs.

    Raises:
        OptionsError: If the optimizer or a setting is given in both ways.
    """
    settings = optimizer_settings(build_options(OptimizerArguments, options))
    own_settings = options.get("worker_optimizer_params", {})
    if twice := settings.keys() & own_settings.keys():
        raise OptionsError(f"{min(twice)} is in --worker-optimizer-params too: drop one")
    if options.keys() >= {"optimizer", "worker_optimizer"}:
        raise OptionsError("--optimizer and --worker-optimizer both name the workers' optimizer in this mode: drop one")
    result = {name: value for name, value in options.items() if name not in (*_OPTIMIZER_SETTINGS, "weight_decay")}
    if "optimizer" in result:
        result["worker_optimizer"] = result.pop("optimizer")
    if settings:
        result["worker_optimizer_params"] = settings | own_settings
    return result


def _replacement_rate(option_set: OptionSet, source: ModelSpec, user_options: Values) -> Values:
    """The model's default `lr` for a class that the user puts in the place of the optimizers of its manual step.

    torch's own rates would not do: that of RMSprop is ten times what a GAN can take.
    """
    if "lr" not in source.defaults or not takes_optimizers(source.training_step):
        return {}
    rate = option_set.checked({"lr": source.defaults["lr"]})
    if user_options.get("worker_optimizer", MODEL_OPTIMIZER) != MODEL_OPTIMIZER:
        return {"worker_optimizer_params": rate}
    if user_options.get("optimizer", MODEL_OPTIMIZER) != MODEL_OPTIMIZER:
        return rate
    return {}


def mode_defaults(mode: str, user_options: Values) -> Values:
    """The mode's default options, which override those of the model; see `nnlo.algos.Mode`."""
    defaults = dict(MODES[mode].defaults)
    chosen = user_options.get("optimizer", defaults.get("optimizer"))
    if "optimizer" in defaults and (optimizer_name(chosen) != defaults["optimizer"] or brings_rate(chosen)):
        for name in ("optimizer", *_OPTIMIZER_SETTINGS):
            defaults.pop(name, None)
    return defaults


def describe_unused_defaults(algo: Algo, source: ModelSpec, defaults: Values, options: Values) -> str:
    """Word the warning for a model file whose optimizer or learning rate a mode such as easgd or gem does not use.

    The warning names the flags that train as the file's `defaults` say. It is empty if the run's `options` replace
    these defaults on purpose, and for a ready-made model, which is meant to be tried in all modes.
    """
    if MODES[algo.mode].needs_optimizer or source.is_ready_made or source.get_optimizer:
        return ""
    if not ("optimizer" in defaults or has_rate(defaults)) or defaults.get("optimizer") == MODEL_OPTIMIZER:
        return ""
    # The optimizer with which Downpour would train. It is not checked, since this run does not use it.
    in_downpour = {"optimizer": OptimizerArguments.optimizer, **defaults, "mode": "downpour"}
    arguments = build_options(OptimizerArguments, drop_inapplicable(in_downpour, {}, ()))
    settings = {SETTING_ALIASES.get(name, name): value for name, value in optimizer_settings(arguments).items()}
    kind = OPTIMIZERS.canonical(str(arguments.optimizer).lower())
    wanted = OptimizerSpec(kind, {**OPTIMIZERS[kind].defaults, **settings})
    if isinstance(algo.mode_options, WorkerOptimizerOptions):
        flags = _advise_workers(algo.mode_options.worker_spec, wanted, options)
    elif isinstance(algo.mode_options, GemOptions) and "gem_lr" not in options:
        flags = _advise_gem(algo.mode_options, wanted)
    else:
        return ""
    if not flags:
        return ""
    given = ", ".join([wanted.name, *(f"{name}={value}" for name, value in wanted.settings.items())])
    return f"--mode {algo.mode} does not use the optimizer settings of get_model.defaults ({given}): {flags}"


def _advise_workers(used: OptimizerSpec, wanted: OptimizerSpec, options: Values) -> str:
    settings = wanted.settings
    if used.name != wanted.name:
        if options.keys() & OPTIMIZER_OPTIONS:
            return ""
    elif has_rate(options) or "elastic_momentum" in options or settings.items() <= used.settings.items():
        return ""
    flags = f"--worker-optimizer {wanted.name}"
    if any(isinstance(value, list | tuple) for value in settings.values()):  # commas would separate settings
        flags += f" --worker-optimizer-params '{json.dumps(settings, default=str)}'"
    elif settings:
        flags += f" {format_option('worker_optimizer_params', settings)}"
    return f"to use them, give {flags}"


def _advise_gem(used: GemOptions, wanted: OptimizerSpec) -> str:
    similar = imitate_in_gem(used, wanted)
    if all(getattr(used, name) == value for name, value in similar.items()):
        return ""
    return f"for similar steps, give {' '.join(format_option(name, value) for name, value in similar.items())}"
