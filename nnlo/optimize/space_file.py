"""Reads a search space from a YAML or JSON file.

kernel_size: {type: integer, low: 2, high: 7}
lr: {low: 1e-4, high: 0.1, log: true}         # real, since its bounds are not integers
optimizer: [sgd, adam]                        # short for {type: categorical, choices: [sgd, adam]}
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import MISSING, fields
from pathlib import Path
from typing import Any

from nnlo.errors import OptionsError
from nnlo.optimize.space import Categorical, Dimension, Integer, Real, Space
from nnlo.text.decoding import TextError
from nnlo.text.yaml_reader import Unquoted, convert_untyped, read_yaml

KINDS: dict[str, type[Dimension]] = {kind.kind: kind for kind in (Real, Integer, Categorical)}


def read_space(path: Path) -> Space:
    """The search space in the file. Raises OptionsError, which names the file."""
    try:
        return parse_space(_read_descriptions(path))
    except TextError as error:
        problem = error.describe("give a YAML or JSON file of parameters and their ranges")
        raise OptionsError(f"--search-space {path}: {problem}") from None
    except OptionsError as error:
        raise OptionsError(f"--search-space {path}: {error}") from None


def parse_space(descriptions: Mapping[str, Any]) -> Space:
    """The search space from {name: its description as in a file}. Raises OptionsError."""
    return Space([parse_dimension(name, description) for name, description in descriptions.items()])


def space_from_json(recorded: Sequence[Mapping[str, Any]]) -> Space:
    """The search space from what `Space.recorded` returned."""
    return parse_space(
        {dimension["name"]: {key: dimension[key] for key in dimension if key != "name"} for dimension in recorded}
    )


def parse_dimension(name: str, description: Any) -> Dimension:
    """A dimension from its description in a file: a mapping of settings, or a list of choices. Raises OptionsError."""
    if isinstance(description, list):
        return Categorical(name, tuple(description))
    if not isinstance(description, Mapping):
        raise OptionsError(f"{name}: expected {{low: ..., high: ...}} or a list of choices, not {description!r}")
    settings = {str(key): value for key, value in description.items() if key != "type"}
    kind = _dimension_class(name, description)
    is_required = {field.name: field.default is MISSING for field in fields(kind) if field.name != "name"}
    if unknown := [key for key in settings if key not in is_required]:
        raise OptionsError(f"{name}: unknown key '{unknown[0]}': type {kind.kind} has {', '.join(is_required)}")
    if missing := [key for key, needed in is_required.items() if needed and key not in settings]:
        raise OptionsError(f"{name}: '{missing[0]}' is missing: type {kind.kind} needs it")
    return kind(name, **settings)


def _dimension_class(name: str, description: Mapping[Any, Any]) -> type[Dimension]:
    """The dimension's class: from its type if that is given, else from its other settings if they leave no doubt."""
    if "type" in description:
        if (kind := str(description["type"]).lower()) in KINDS:
            return KINDS[kind]
        raise OptionsError(f"{name}: unknown type {description['type']!r}: choose one of {', '.join(KINDS)}")
    if "choices" in description:
        return Categorical
    if isinstance(description.get("low"), int) and isinstance(description.get("high"), int):
        raise OptionsError(f"{name}: say whether it is a whole number: add 'type: integer' or 'type: real'")
    return Real


def _read_descriptions(path: Path) -> dict[str, Any]:
    """The file as {name: description}. Raises OptionsError, which does not name the file."""
    content, _ = read_yaml(path)
    if not isinstance(content, dict):
        raise OptionsError("expected lines of the form 'parameter: {low: ..., high: ...}' or 'parameter: [...]'")
    for settings in (entry for entry in content.values() if isinstance(entry, dict)):
        for bound in ("low", "high"):
            if isinstance(settings.get(bound), str):  # a bound is a number, also if it is written 064 or in quotes
                with suppress(ValueError):
                    settings[bound] = Unquoted(int(settings[bound]))
                settings[bound] = Unquoted(settings[bound])
    return {str(name): convert_untyped(description) for name, description in content.items()}
