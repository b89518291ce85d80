"""Reads what the function of a trial reports or returns: a number, a tuple, or a dict of numbers."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from nnlo.errors import OptionsError
from nnlo.logs import warn_once
from nnlo.optimize.objective import SECONDS, UNNAMED, Values


class Figures(NamedTuple):
    """The values of the objectives, those of them that the function has `given`, and all numbers that have names."""

    values: Values
    given: Values
    metrics: dict[str, float]


def read_figures(given: Any, names: Sequence[str], seconds: float, subject: str) -> Figures:
    """The figures of a number for each of the objectives `names`, or of a dict that has these names.

    Of several objectives, the function may leave out the one named seconds, which is then `seconds`.

    Raises:
        OptionsError: For anything else. Its message begins with `subject`.
    """
    required = [name for name in names if name != SECONDS] or names
    if isinstance(given, Mapping):
        numbers = select_numbers(given, subject)
    else:
        numbers = _name_numbers(given, names, required, subject)
    if missing := [name for name in required if name not in numbers]:
        lacks = "" if missing == [UNNAMED] else f", but not {missing[0]}"
        fix = "name one of them with figure_of_merit=" if len(names) == 1 else "give all that objectives= names"
        raise OptionsError(f"{subject} the numbers {list(numbers)}{lacks}: {fix}")
    values = {name: numbers.get(name, seconds) for name in names}
    metrics = numbers | values if isinstance(given, Mapping) or len(names) > 1 else {}
    return Figures(tuple(values.values()), tuple(numbers[name] for name in required), metrics)


def _name_numbers(given: Any, names: Sequence[str], required: Sequence[str], subject: str) -> dict[str, float]:
    """A number, or the items of a tuple, a list or a vector, by the names of all objectives or of the required ones."""
    items = list(given) if isinstance(given, tuple | list) or getattr(given, "ndim", None) == 1 else [given]
    numbers = [number for number in map(_as_number, items) if number is not None]
    for keys in (names, required):
        if len(keys) == len(numbers) == len(items):
            return dict(zip(keys, numbers, strict=True))
    if len(names) > 1:
        raise OptionsError(f"{subject} {given!r:.60}: give a number for each of {', '.join(required)}")
    several = "; for several objectives, give a list as direction=" if len(numbers) > 1 else ""
    raise OptionsError(f"{subject} {given!r:.60}: give one number, or a dict of numbers{several}")


def select_numbers(given: Mapping[Any, Any], subject: str) -> dict[str, float]:
    """The items that are numbers. A warning that begins with `subject` names each other item."""
    numbers = {}
    for key, item in given.items():
        number = _as_number(item)
        if number is None:
            warn_once(f"{subject} {key!r}, which is not a number, and is not kept: save it in trial.folder")
        else:
            numbers[str(key)] = number
    return numbers


def _as_number(value: Any) -> float | None:
    """A number of Python, or the only element of an array or a tensor; None for anything else."""
    if isinstance(value, str | bytes):
        return None
    try:
        return float(value.item() if hasattr(value, "item") else value)
    except (TypeError, ValueError, RuntimeError):
        return None
