"""Reads what the function of a trial reports or returns: a number, or a dict of numbers."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from nnlo.errors import OptionsError
from nnlo.logs import warn_once

#: The name of the figure of merit, unless the user gives it one.
UNNAMED = "value"


class Figures(NamedTuple):
    """The value by which trials are compared, and all numbers that came with names."""

    value: float
    metrics: dict[str, float]


def read_figures(given: Any, name: str, subject: str) -> Figures:
    """The figures of a number, or of a dict that has the figure of merit as `name`.

    Raises:
        OptionsError: For anything else. Its message begins with `subject`.
    """
    if not isinstance(given, Mapping):
        value = _as_number(given)
        if value is None:
            raise OptionsError(f"{subject} {given!r:.60}: give one number, or a dict of numbers")
        return Figures(value, {})
    metrics = select_numbers(given, subject)
    if name not in metrics:
        lacks = "" if name == UNNAMED else f", but not {name}"
        raise OptionsError(f"{subject} the numbers {list(metrics)}{lacks}: name one of them with figure_of_merit=")
    return Figures(metrics[name], metrics)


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
