"""Checks the parameters of the ready-made models."""

from __future__ import annotations

import math
from collections.abc import Mapping
from numbers import Integral, Real
from typing import Any, TypeVar

from nnlo.errors import OptionsError

_T = TypeVar("_T")


def whole(model: str, name: str, value: Any, least: int, most: int | None = None) -> int:
    """`value` as an int, from `least` to `most`. Raises OptionsError, naming the model and the parameter."""
    if isinstance(value, bool) or not isinstance(value, Integral):
        raise OptionsError(f"model '{model}': {name} is {value}, give a whole number")
    if not _is_between(int(value), least, most):
        raise OptionsError(f"model '{model}': {name} is {value}, give {_describe_range(least, most)}")
    return int(value)


def share(model: str, name: str, value: Any) -> float:
    """`value` as a float, from 0 to 1. Raises OptionsError, naming the model and the parameter."""
    if isinstance(value, bool) or not isinstance(value, Real) or not _is_between(float(value), 0, 1):
        raise OptionsError(f"model '{model}': {name} is {value}, give {_describe_range(0, 1)}")
    return float(value)


def yes_or_no(model: str, name: str, value: Any) -> bool:
    """`value`, if it is true or false. Raises OptionsError, naming the model and the parameter."""
    if not isinstance(value, bool):
        raise OptionsError(f"model '{model}': {name} is {value}, give true or false")
    return value


def non_negative(model: str, name: str, value: Any) -> float:
    """`value` as a float, 0 or more. Raises OptionsError, naming the model and the parameter."""
    if isinstance(value, bool) or not isinstance(value, Real) or not 0 <= float(value) < math.inf:
        raise OptionsError(f"model '{model}': {name} is {value}, give 0 or more")
    return float(value)


def one_of(model: str, name: str, value: Any, choices: Mapping[str, _T]) -> _T:
    """The choice that `value` names. Raises OptionsError, naming the model and the parameter."""
    if not isinstance(value, str) or value not in choices:
        raise OptionsError(f"model '{model}': {name} is {value}, give {' or '.join(choices)}")
    return choices[value]


def _is_between(value: float, least: float, most: float | None) -> bool:
    return least <= value <= (math.inf if most is None else most)


def _describe_range(least: float, most: float | None) -> str:
    return f"{least} or more" if most is None else f"{least} to {most}"
