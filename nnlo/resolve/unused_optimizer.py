"""Words the warning for a model file whose optimizer or rate a mode such as easgd or gem does not use."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

from nnlo.algos import MODES
from nnlo.algos.gem import GemOptions
from nnlo.algos.local_scaling import imitate_in_gem
from nnlo.algos.worker_optimizer import WorkerOptimizerOptions
from nnlo.model.spec import ModelSpec
from nnlo.optim import OPTIMIZERS
from nnlo.optim.spec import MODEL_OPTIMIZER, SETTING_ALIASES, OptimizerSpec
from nnlo.options import build_options
from nnlo.resolve.compiled import OPTIMIZER_OPTIONS
from nnlo.resolve.option_set import Values
from nnlo.training.algo import Algo
from nnlo.training.config.applicable import drop_inapplicable
from nnlo.training.config.core import OptimizerArguments, optimizer_settings
from nnlo.training.scale import format_option, has_rate


def describe_unused_defaults(algo: Algo, source: ModelSpec, defaults: Values, options: Values) -> str:
    """The warning, with the flags that train as the file's `defaults` say; "" if none is due.

    None is due if the `options` of the run replace the file's on purpose. A ready-made model is meant to be tried in
    all modes, and its defaults are not the user's.
    """
    if MODES[algo.mode].needs_optimizer or source.is_ready_made or source.get_optimizer:
        return ""
    if not ("optimizer" in defaults or has_rate(defaults)) or defaults.get("optimizer") == MODEL_OPTIMIZER:
        return ""
    wanted = _read_optimizer(defaults)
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


def _read_optimizer(defaults: Values) -> OptimizerSpec:
    """The optimizer with which Downpour would train. It is not checked, since this run does not use it."""
    in_downpour = {"optimizer": OptimizerArguments.optimizer, **defaults, "mode": "downpour"}
    arguments = build_options(OptimizerArguments, drop_inapplicable(in_downpour, {}, ()))
    settings = {SETTING_ALIASES.get(name, name): value for name, value in optimizer_settings(arguments).items()}
    name = OPTIMIZERS.canonical(str(arguments.optimizer).lower())
    return OptimizerSpec(name, {**OPTIMIZERS[name].defaults, **settings})


def _advise_workers(used: OptimizerSpec, wanted: OptimizerSpec, options: Values) -> str:
    settings = wanted.settings
    if used.name != wanted.name:
        if options.keys() & OPTIMIZER_OPTIONS:
            return ""
    elif has_rate(options) or "elastic_momentum" in options or settings.items() <= used.settings.items():
        return ""
    flags = f"--worker-optimizer {wanted.name}"
    if settings:
        flags += f" {_format_settings(settings)}"
    return f"to use them, give {flags}"


def _format_settings(settings: Mapping[str, Any]) -> str:
    if any(isinstance(value, list | tuple) for value in settings.values()):  # commas would separate settings
        return f"--worker-optimizer-params '{json.dumps(settings, default=str)}'"
    return format_option("worker_optimizer_params", settings)


def _advise_gem(used: GemOptions, wanted: OptimizerSpec) -> str:
    similar = imitate_in_gem(used, wanted)
    if all(getattr(used, name) == value for name, value in similar.items()):
        return ""
    return f"for similar steps, give {' '.join(format_option(name, value) for name, value in similar.items())}"
