"""Builds the command that repeats the training of a single trial."""

from __future__ import annotations

import json
import shlex
from collections.abc import Collection, Mapping
from typing import Any

from nnlo.algos import MODES
from nnlo.errors import OptionsError
from nnlo.optimize.trial import Parameters
from nnlo.options import Options, fields_of, flag_of, hints_of, parse_params, plain_type
from nnlo.training.config.core import (
    DataArguments,
    ModelArguments,
    OptimizerArguments,
    ScheduleArguments,
    TrainingArguments,
)

PROG = "TrainingDriver"
MODEL_PARAMS = "model_params"


def command_of(parameters: Parameters, arguments: Mapping[str, Any], names_of_model: Collection[str]) -> str:
    """The TrainingDriver command line of a trial, quoted for a shell.

    arguments: the training options of the search by name, as typed or as parsed. `parameters` whose names are in
    `names_of_model` are passed to the model, the others are training options; they take precedence over `arguments`.
    """
    options = {name.replace("-", "_"): value for name, value in arguments.items()}
    options |= {name: value for name, value in parameters.items() if name not in names_of_model}
    of_model = {name: value for name, value in parameters.items() if name in names_of_model}
    if of_model:
        given = options.get(MODEL_PARAMS) or {}
        options[MODEL_PARAMS] = {**(parse_params(given) if isinstance(given, str) else given), **of_model}
    return shlex.join([PROG, *(word for name, value in options.items() for word in words(name, value))])


def words(name: str, value: Any) -> list[str]:
    """The command-line words of an option. None is left out, unless the option accepts the word "none"."""
    if isinstance(value, bool):
        return [flag_of(name if value else f"no_{name}")]
    if value is None and not takes_none(name):
        return []
    text = text_of(value)
    return [f"{flag_of(name)}={text}"] if text.startswith("-") else [flag_of(name), text]


def takes_none(name: str) -> bool:
    """Whether an option accepts the word "none". It must then be given, since the model may have another default."""
    modes: list[type[Options]] = [MODES[mode].options for mode in MODES]
    sections = [DataArguments, ModelArguments, OptimizerArguments, ScheduleArguments, TrainingArguments, *modes]
    declared = {field.name: (section, field) for section in sections for field in fields_of(section)}
    if name not in declared:
        return False
    section, field = declared[name]
    kind, optional = plain_type(hints_of(section)[name])
    return optional and (kind is not str or bool(field.metadata["choices"]))


def text_of(value: Any) -> str:
    if isinstance(value, Mapping):
        return params_text(value)
    if isinstance(value, (list, tuple)):
        return ",".join(value)
    return "none" if value is None else str(value)


def params_text(params: Mapping[str, Any]) -> str:
    """key=value,key=value if that is parsed to the same values, else a JSON object."""
    exact = json.dumps(dict(params), ensure_ascii=False)
    pairs = ",".join(f"{key}={value if isinstance(value, str) else json.dumps(value)}" for key, value in params.items())
    try:
        return pairs if parse_params(pairs) == params else exact
    except OptionsError:
        return exact
