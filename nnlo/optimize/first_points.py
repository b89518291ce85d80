"""The points that the user wants a search to try first, from `--points-to-evaluate` or from Python."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from nnlo.errors import OptionsError
from nnlo.optimize.dimensions import normalize_name
from nnlo.optimize.space import Space, Value
from nnlo.optimize.space_file import ALIASES
from nnlo.options import parse_literal, parse_params
from nnlo.text.decoding import TextError, expand_path
from nnlo.text.yaml_reader import convert_untyped, read_yaml

FLAG = "--points-to-evaluate"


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
        raise OptionsError(f"{FLAG} {given}: {problem}") from None
    except OptionsError as error:
        raise OptionsError(f"{FLAG}: {error}") from None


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
