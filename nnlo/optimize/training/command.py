"""Builds the command that repeats the training of a single trial."""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Collection, Mapping
from typing import Any

from nnlo.algos import MODES
from nnlo.errors import OptionsError
from nnlo.optimize.objective import LAST, RESOURCES, FigureOfMerit
from nnlo.optimize.training.options import TrialOptions
from nnlo.optimize.trial import Parameters, Trial
from nnlo.options import Options, fields_of, flag_of, hints_of, parse_params, to_plain_value, unwrap_optional
from nnlo.resolve.defaults import OPTIMIZER_OPTIONS
from nnlo.text.redaction import mask, redact
from nnlo.training.config.core import (
    DataArguments,
    ModelArguments,
    OptimizerArguments,
    ScheduleArguments,
    TrainingArguments,
)
from nnlo.training.stopping import EarlyStopping

PROG = "TrainingDriver"
MODEL_PARAMS = "model_params"


def choose_final_weights(
    objective: FigureOfMerit, training: TrainingArguments, options: Mapping[str, Any]
) -> dict[str, Any]:
    """The options with which a single training ends with the weights of the epoch that counts in the search.

    `training` has the options that all trials share, with the model's defaults, and `options` those of the trial.
    """
    rule = options.get("early_stopping", training.early_stopping)
    may_stop_early = bool(rule or options.get("callback"))
    metrics = [one for one in objective.all if not (one.is_of_model or one.name in RESOURCES)]
    if objective.rank_by == LAST or not metrics:
        return {"restore_best_weights": False} if may_stop_early or training.restore_best_weights else {}
    metric = metrics[0]
    has_margin = options.get("min_delta", training.min_delta)  # which the search's choice of an epoch ignores
    if isinstance(rule, str) and EarlyStopping.of(rule).metric == metric.name and not has_margin:
        return {"restore_best_weights": True}
    return {"restore_best_weights": True, "save_best": (metric.name, metric.mode)}


def build_trial_command(
    trial: Trial,
    trial_options: TrialOptions,
    stored: Mapping[str, Any],
    overrides: Mapping[str, Any],
    ranks: int | None,
) -> str:
    """The shell command that trains a trial again; if no flags can describe the trial, a command that says so.

    Args:
        stored: The user's options as plain values. Options that the trial does not read are left out.
        overrides: Options that the command has in any case.
        ranks: The number of ranks to start; None for one process without a launcher.
    """
    names = trial_options.names
    try:
        json.dumps(names.space.decode(trial.parameters))
    except TypeError:
        return f"echo 'trial {trial.number} has a Python object as a choice, which no command can give' >&2; false"
    if taken := list(filter(names.function_arguments(trial.parameters).takers, trial.parameters)):
        advice = f"make the values of trial {trial.number} its defaults"
        return f"echo 'no flag gives {taken[0]} to a function: {advice}' >&2; false"
    used = trial_options.build(trial.parameters)
    options = {name: value for name, value in stored.items() if name in used}
    implied = [*trial_options.list_kept_options().values()]
    implied += OPTIMIZER_OPTIONS if trial_options.selects_compiled else ()
    options |= {name: used[name] for name in implied if name in used}
    parameters = {}
    for name in trial.parameters:
        option, _ = names.find_setting(name) or (name, "")
        if name in names.source.parameters:
            parameters[name] = to_plain_value(names.space.decode(trial.parameters)[name])
        elif option in used:
            parameters[option] = to_plain_value(used[option])
    command = build_command(parameters, {**options, **overrides}, names.source.parameters)
    return command if ranks is None else f"mpirun -np {ranks} {command}"


def build_command(parameters: Parameters, arguments: Mapping[str, Any], model_parameter_names: Collection[str]) -> str:
    """Build the TrainingDriver command line of a trial, quoted for a shell, which takes secrets from variables.

    Args:
        parameters: The trial's hyperparameters. They take precedence over `arguments`.
        arguments: The training options of the search by name, as typed or as parsed.
        model_parameter_names: The hyperparameters that go to the model; the others are training options.
    """
    options = {name.replace("-", "_"): value for name, value in arguments.items()}
    options |= {name: value for name, value in parameters.items() if name not in model_parameter_names}
    model_parameters = {name: value for name, value in parameters.items() if name in model_parameter_names}
    if model_parameters:
        model_params = options.get(MODEL_PARAMS) or {}
        given = parse_params(model_params) if isinstance(model_params, str) else model_params
        options[MODEL_PARAMS] = {**given, **model_parameters}
    options = redact(options, mark=_mark_variable)
    line = shlex.join([PROG, *(word for name, value in options.items() for word in _option_words(name, value))])
    return re.sub(r"<secret (\w+)>", r"""'"${\1:?set it to the secret}"'""", line)  # each mark is in single quotes


def _mark_variable(name: str, secret: str) -> str:
    """The mark for the variable that is named after `name`. That may be the key of a mapping, and hold a secret too."""
    return f"<secret NNLO_{re.sub('[^A-Z0-9]', '_', mask(name).upper())}>"


def _option_words(name: str, value: Any) -> list[str]:
    """The command-line words of an option. None is left out, unless the option accepts the word "none"."""
    if isinstance(value, bool):
        return [flag_of(name if value else f"no_{name}")]
    if value is None and not _accepts_none(name):
        return []
    text = _format_value(value)
    return [f"{flag_of(name)}={text}"] if text.startswith("-") else [flag_of(name), text]


def _accepts_none(name: str) -> bool:
    """Whether an option accepts the word "none". It must then be given, since the model may have another default."""
    modes: list[type[Options]] = [MODES[mode].options for mode in MODES]
    sections = [DataArguments, ModelArguments, OptimizerArguments, ScheduleArguments, TrainingArguments, *modes]
    declared = {field.name: (section, field) for section in sections for field in fields_of(section)}
    if name not in declared:
        return False
    section, field = declared[name]
    kind, optional = unwrap_optional(hints_of(section)[name])
    return optional and (kind is not str or bool(field.metadata["choices"]))


def _format_value(value: Any) -> str:
    """A mapping is key=value,key=value if that is parsed to the same values, else a JSON object."""
    if isinstance(value, Mapping):
        exact = json.dumps(dict(value), ensure_ascii=False)
        pairs = ",".join(f"{key}={item if isinstance(item, str) else json.dumps(item)}" for key, item in value.items())
        try:
            return pairs if parse_params(pairs) == value else exact
        except OptionsError:
            return exact
    if isinstance(value, (list, tuple)):
        return ",".join(value)
    return "none" if value is None else str(value)
