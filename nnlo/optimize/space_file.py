"""Reads a search space from a YAML or JSON file, or from a dict, and the points in it that are to be tried first.

kernel_size: {type: integer, low: 2, high: 7}
lr: {low: 1e-4, high: 0.1, log: true}         # real, since its bounds are not integers
optimizer: [sgd, adam]                        # short for {type: categorical, choices: [sgd, adam]}
momentum: {low: 0, high: 0.9, step: 0.1, when: {optimizer: sgd}}
epochs: 20                                    # a constant, short for [20]

In a dict, a range may also be a tuple: (2, 7), (1e-4, 0.1, "log"), or (0, 0.9, 0.1) with a step.
Dimensions of scikit-optimize are converted, in a list or as the entries of a dict.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set, ValuesView
from contextlib import suppress
from dataclasses import MISSING, fields
from pathlib import Path
from typing import Any

import numpy as np

from nnlo.errors import OptionsError
from nnlo.optimize.dimensions import normalize_name
from nnlo.optimize.space import Categorical, Dimension, Integer, Real, Space, Value
from nnlo.options import parse_literal, parse_params, to_python_number
from nnlo.text.decoding import TextError, expand_path
from nnlo.text.yaml_reader import Unquoted, convert_untyped, read_yaml
from nnlo.training.config.core import option_aliases

KINDS: dict[str, type[Dimension]] = {kind.kind: kind for kind in (Real, Integer, Categorical)}
#: The words of Optuna and Ray Tune for a type, and what they stand for.
OTHER_TYPES: dict[str, dict[str, Any]] = {
    "float": {"type": "real"},
    "uniform": {"type": "real"},
    "loguniform": {"type": "real", "log": True},
    "int": {"type": "integer"},
    "choice": {"type": "categorical"},
}
#: Second names by which a space may call options of training.
ALIASES = {"batch_size": "batch", **option_aliases()}
_POINTS_FLAG = "--points-to-evaluate"


def as_space(space: Space | Mapping[str, Any] | Sequence[Any], owner: str = "the space") -> Space:
    """Convert a dict of ranges and choices, or a list of scikit-optimize dimensions. Raises OptionsError."""
    if isinstance(space, Space):
        return space
    if not isinstance(space, Mapping):
        return space_from_skopt(space, owner)
    return parse_space(space)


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
    return parse_space({one["name"]: {key: one[key] for key in one if key != "name"} for one in recorded})


def parse_dimension(name: str, description: Any) -> Dimension:
    """A dimension from a mapping of settings, a list of choices, a Python range or a constant. Raises OptionsError."""
    if _is_skopt_dimension(description):
        return _convert_skopt_dimension(name, description)
    description = _as_settings(name, description)
    description |= OTHER_TYPES.get(str(description.get("type")).lower(), {})
    settings = {str(key): value for key, value in description.items() if key != "type"}
    kind = _dimension_class(name, description)
    own_fields = [field for field in fields(kind) if field.init and field.name not in ("name", "when")]
    is_required = {field.name: field.default is MISSING for field in own_fields} | {"when": False}
    if unknown := [key for key in settings if key not in is_required]:
        hint = "; as a constant, put a dict into a list of one item" if len(unknown) == len(description) else ""
        raise OptionsError(f"{name}: unknown key '{unknown[0]}': type {kind.kind} has {', '.join(is_required)}{hint}")
    if missing := [key for key, needed in is_required.items() if needed and key not in settings]:
        raise OptionsError(f"{name}: '{missing[0]}' is missing: type {kind.kind} needs it")
    return kind(name, **settings)


def _as_settings(name: str, description: Any) -> dict[Any, Any]:
    """Any description of a dimension as a mapping of settings."""
    if isinstance(description, Mapping):
        return dict(description)
    if isinstance(description, (list, np.ndarray)):
        return {"choices": list(description)}
    if isinstance(description, tuple):
        return _parse_tuple(name, description)
    if isinstance(description, range):
        if len(description) < 2 or description.step < 0:
            return {"choices": list(description)}
        return {"low": description[0], "high": description[-1], "step": description.step}
    if type(description).__module__ == "optuna.distributions":
        return dict(vars(description))
    if _may_mean_several(description):
        raise OptionsError(
            f"{name}: a {type(description).__name__} is not a range: write (low, high) or a list of choices; "
            "as a constant, put it into a list of one item"
        )
    return {"choices": [description]}


def _may_mean_several(value: Any) -> bool:
    """Whether a value is a set, an iterator, a vector or another library's distribution, and so no clear constant."""
    if isinstance(value, type):
        return False
    is_distribution = hasattr(value, "rvs") or hasattr(value, "sample") or type(value).__module__.startswith("hyperopt")
    return is_distribution or isinstance(value, (Set, ValuesView, Iterator)) or getattr(value, "ndim", 0) == 1


def _parse_tuple(name: str, description: tuple[Any, ...]) -> dict[str, Any]:
    """The settings of (low, high), (low, high, "log") or (low, high, step): whole numbers if all of these are."""
    numbers = [to_python_number(item) for item in description]
    log = len(numbers) == 3 and numbers[2] in ("log", "log-uniform")
    if log:
        numbers.pop()
    is_range = len(numbers) in (2, 3) and all(type(number) in (int, float) for number in numbers)
    if not is_range or (len(numbers) == 3 and numbers[2] > numbers[1] > numbers[0]):
        raise OptionsError(
            f'{name}: a tuple is (low, high), (low, high, "log") or (low, high, step), not {description!r}: '
            "write choices as a list"
        )
    kind = Integer if all(isinstance(number, int) for number in numbers) else Real
    return {"type": kind.kind, "log": log, **dict(zip(("low", "high", "step"), numbers, strict=False))}


def _dimension_class(name: str, description: Mapping[Any, Any]) -> type[Dimension]:
    """The dimension's class: from its type if that is given, else from its other settings if they leave no doubt."""
    if "type" in description:
        if (kind := str(description["type"]).lower()) in KINDS:
            return KINDS[kind]
        raise OptionsError(f"{name}: unknown type {description['type']!r}: choose one of {', '.join(KINDS)}")
    if "choices" in description:
        return Categorical
    if not all(isinstance(description.get(end), int) for end in ("low", "high")):
        return Real
    if "step" not in description:
        raise OptionsError(f"{name}: say whether it is a whole number: add 'type: integer' or 'type: real'")
    return Integer if isinstance(description["step"], int) else Real


def _read_descriptions(path: Path) -> dict[str, Any]:
    """The file as {name: description}. Raises OptionsError, which does not name the file."""
    content, _ = read_yaml(path)
    if not isinstance(content, dict):
        raise OptionsError("expected lines of the form 'parameter: {low: ..., high: ...}' or 'parameter: [...]'")
    for settings in (entry for entry in content.values() if isinstance(entry, dict)):
        for bound in ("low", "high", "step"):
            if isinstance(settings.get(bound), str):  # a bound is a number, also if it is written 064 or in quotes
                with suppress(ValueError):
                    settings[bound] = Unquoted(int(settings[bound]))
                settings[bound] = Unquoted(settings[bound])
    return {str(name): convert_untyped(description) for name, description in content.items()}


def space_from_skopt(dimensions: Iterable[Any], owner: str) -> Space:
    """The search space of scikit-optimize dimensions. Raises OptionsError, whose message names the model as `owner`."""
    try:
        converted = []
        for dimension in dimensions:
            if not _is_skopt_dimension(dimension):
                fix = "write skopt.space.Real(low, high, name='...') or the like"
                raise OptionsError(f"{dimension!r} is not a dimension: {fix}")
            if dimension.name is None:
                raise OptionsError(f"{dimension} has no name: add name='...'")
            converted.append(_convert_skopt_dimension(dimension.name, dimension))
        return Space(converted)
    except OptionsError as error:
        raise OptionsError(f"{owner}: get_model.parameter_range: {error}") from None


def _is_skopt_dimension(value: object) -> bool:
    """Whether a value is a dimension of scikit-optimize. Importing the library to ask would take seconds."""
    skopt = sys.modules.get("skopt.space")
    return skopt is not None and isinstance(value, (skopt.Real, skopt.Integer, skopt.Categorical))


def _convert_skopt_dimension(name: str, dimension: Any) -> Dimension:
    """Convert a dimension of scikit-optimize, and give it `name` instead of its own name. Raises OptionsError."""
    from skopt import space as skopt

    if isinstance(dimension, skopt.Categorical):
        if dimension.prior is not None:
            raise OptionsError(f"{name}: all choices are equally likely here: drop prior=...")
        return Categorical(name, tuple(map(to_python_number, dimension.categories)))
    kind = Integer if isinstance(dimension, skopt.Integer) else Real
    low, high = map(to_python_number, (dimension.low, dimension.high))
    return kind(name, low, high, dimension.prior == "log-uniform")


def read_points(given: object, space: Space) -> list[dict[str, Value]]:
    """Read points, each of which may leave out parameters, and check them against the space. Raises OptionsError.

    `given` is None, a dict, a list of dicts, a YAML or JSON file of either, or a text such as "lr=0.1,width=8;lr=0.2".
    A point that has a conditional parameter also gets the values that its condition asks for.
    """
    try:
        points = _parse_text(str(given)) if isinstance(given, (str, Path)) else given
        if points is None:
            return []
        if not isinstance(points, (list, tuple)):
            points = [points]
        return [_encode_point(point, space) for point in points]
    except TextError as error:
        problem = error.describe("give a YAML or JSON file of points, or one point as lr=0.01,width=64")
        raise OptionsError(f"{_POINTS_FLAG} {given}: {problem}") from None
    except OptionsError as error:
        raise OptionsError(f"{_POINTS_FLAG}: {error}") from None


def _parse_text(text: str) -> Any:
    if text.lstrip().startswith("["):
        return parse_literal(text)
    if text.lstrip().startswith("{") or ("=" in text and not text.endswith((".yaml", ".yml", ".json"))):
        return [parse_params(part) for part in text.split(";") if part.strip()]
    return convert_untyped(read_yaml(Path(expand_path(text)))[0])


def _encode_point(given: Any, space: Space) -> dict[str, Value]:
    if not isinstance(given, Mapping):
        raise OptionsError(f'a point is a mapping such as {{"lr": 0.01, "width": 64}}, not {given!r}')
    point = {}
    for key, value in given.items():
        name = normalize_name(str(key))
        if name not in space.names:
            name = ALIASES.get(name, name)
        if name not in space.names:
            raise OptionsError(f"{key} is not searched: the search is over {', '.join(space.names)}")
        point[name] = space.by_name[name].encode(value)
    allowed: dict[str, list[Value]] = {}
    for name in point:
        for parent, values in space.conditions[name].items():
            candidates = [point[parent]] if parent in point else allowed.get(parent, values)
            allowed[parent] = [value for value in candidates if value in values]
            if not allowed[parent]:
                raise OptionsError(f"{name} is not used with {parent} {candidates[0]}: drop it from that point")
    point |= {parent: values[0] for parent, values in allowed.items()}
    return {name: point[name] for name in space.names if name in point}
