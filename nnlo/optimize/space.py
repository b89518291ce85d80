"""The search space: named dimensions, whose values are plain enough for JSON to store unchanged.

Each dimension maps its values to the unit interval. A uniform draw from [0, 1] becomes a uniform draw of values, or a
log-uniform one if `log` is set. An integer k owns the range from k - 1/2 to k + 1/2, also on a log scale; all choices
own equal parts of the interval.
"""

from __future__ import annotations

import json
import math
from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar, TypeAlias

import numpy as np
from numpy.typing import NDArray

from nnlo.errors import OptionsError
from nnlo.optimize.trial import Parameters

Value: TypeAlias = int | float | str | bool | None

#: Beyond this, the half-way points between neighbours may be lost to the rounding of floats, above all on a log scale.
LARGEST_INTEGER = 2**40


@dataclass(frozen=True)
class Dimension(ABC):
    """A hyperparameter. Dashes in its name become underscores. Raises OptionsError for invalid settings."""

    name: str
    kind: ClassVar[str]

    def __post_init__(self) -> None:
        object.__setattr__(self, "name", _normalize_name(self.name))

    @property
    @abstractmethod
    def size(self) -> int | None:
        """The number of values; None if the dimension is continuous."""

    @abstractmethod
    def from_unit(self, position: float) -> Value:
        """The value at `position` on the unit interval."""

    @abstractmethod
    def to_unit(self, value: Any) -> float:
        """The position of a value on the unit interval; for an integer or a choice, well inside its own part."""

    @abstractmethod
    def grid(self, points: int) -> Sequence[Value]:
        """At most `points` distinct values, evenly spaced from end to end; of a categorical dimension, all choices."""

    @abstractmethod
    def check(self, value: Any) -> None:
        """Raises OptionsError if `value` does not belong to this dimension."""

    @abstractmethod
    def recorded(self) -> dict[str, Any]:
        """The dimension as a JSON object."""


@dataclass(frozen=True)
class NumericRange(Dimension):
    """The numbers from `low` to `high`, both included; on a logarithmic scale if `log` is set."""

    low: float
    high: float
    log: bool = False

    def __post_init__(self) -> None:
        super().__post_init__()
        for end in ("low", "high"):
            object.__setattr__(self, end, self._parse_bound(end, getattr(self, end)))
        if not isinstance(self.log, bool):
            raise OptionsError(f"{self.name}: log must be true or false, not {self.log!r}")
        if not self.low < self.high:
            raise OptionsError(f"{self.name}: low must be below high, but {self.low} is not below {self.high}")
        if self.log and self.low <= 0:
            raise OptionsError(f"{self.name}: log needs a low above 0, not {self.low}: raise it, or drop log")

    @abstractmethod
    def _parse_bound(self, end: str, value: Any) -> float:
        """Check and convert the limit called `end`. Raises OptionsError."""

    def recorded(self) -> dict[str, Any]:
        return {"name": self.name, "type": self.kind, "low": self.low, "high": self.high, "log": self.log}


@dataclass(frozen=True)
class Real(NumericRange):
    kind = "real"

    @property
    def size(self) -> None:
        return None

    def from_unit(self, position: float) -> float:
        return min(max(_interpolate(position, self.low, self.high, self.log), self.low), self.high)

    def to_unit(self, value: Any) -> float:
        return _position_of(value, self.low, self.high, self.log)

    def grid(self, points: int) -> Sequence[Value]:
        return [self.from_unit(k / (points - 1)) for k in range(points)]

    def check(self, value: Any) -> None:
        if not _is_number(value) or not self.low <= value <= self.high:
            raise OptionsError(f"{self.name} must be a number from {self.low} to {self.high}, not {value!r}")

    def _parse_bound(self, end: str, value: Any) -> float:
        if not _is_number(value):
            raise OptionsError(f"{self.name}: {end} must be a finite number, not {value!r}")
        return float(value)


@dataclass(frozen=True)
class Integer(NumericRange):
    low: int
    high: int
    kind = "integer"

    @property
    def size(self) -> int:
        return self.high - self.low + 1

    def from_unit(self, position: float) -> int:
        return self._nearest(_interpolate(position, self.low - 0.5, self.high + 0.5, self.log))

    def to_unit(self, value: Any) -> float:
        return _position_of(value, self.low - 0.5, self.high + 0.5, self.log)

    def grid(self, points: int) -> Sequence[Value]:
        if self.size <= points:
            return range(self.low, self.high + 1)
        positions = (k / (points - 1) for k in range(points))
        return sorted({self._nearest(_interpolate(position, self.low, self.high, self.log)) for position in positions})

    def check(self, value: Any) -> None:
        if not isinstance(value, int) or isinstance(value, bool) or not self.low <= value <= self.high:
            raise OptionsError(f"{self.name} must be a whole number from {self.low} to {self.high}, not {value!r}")

    def _nearest(self, value: float) -> int:
        return min(max(math.floor(value + 0.5), self.low), self.high)

    def _parse_bound(self, end: str, value: Any) -> int:
        if not _is_number(value) or value != int(value):
            raise OptionsError(f"{self.name}: {end} must be a whole number, not {value!r}: or make it real")
        if abs(value) > LARGEST_INTEGER:
            raise OptionsError(f"{self.name}: {end} must be within 2^40 of 0, not {value}")
        return int(value)


@dataclass(frozen=True)
class Categorical(Dimension):
    """One of `choices`, which have no order: numbers, strings, booleans or None, no two of them equal."""

    choices: tuple[Value, ...]
    kind = "categorical"

    def __post_init__(self) -> None:
        super().__post_init__()
        if not isinstance(self.choices, (list, tuple)) or not self.choices:
            raise OptionsError(f"{self.name}: choices must be a list of at least one, not {self.choices!r}")
        object.__setattr__(self, "choices", tuple(self.choices))
        for index, choice in enumerate(self.choices):
            if not (choice is None or isinstance(choice, (str, bool)) or _is_number(choice)):
                raise OptionsError(
                    f"{self.name}: a choice must be a finite number, a text, true, false or null, not {choice!r}"
                )
            if choice in self.choices[:index]:
                equal = self.choices[self.choices.index(choice)]
                raise OptionsError(f"{self.name}: the choices {equal!r} and {choice!r} are the same: drop one of them")

    @property
    def size(self) -> int:
        return len(self.choices)

    def from_unit(self, position: float) -> Value:
        return self.choices[min(int(position * self.size), self.size - 1)]

    def to_unit(self, value: Any) -> float:
        return (self.choices.index(value) + 0.5) / self.size

    def grid(self, points: int) -> Sequence[Value]:
        return self.choices

    def check(self, value: Any) -> None:
        if not any(value == choice and type(value) is type(choice) for choice in self.choices):
            raise OptionsError(f"{self.name} must be one of {', '.join(map(repr, self.choices))}, not {value!r}")

    def recorded(self) -> dict[str, Any]:
        return {"name": self.name, "type": self.kind, "choices": list(self.choices)}


def _normalize_name(name: Any) -> str:
    identifier = name.replace("-", "_") if isinstance(name, str) else ""
    if not identifier.isidentifier():
        raise OptionsError(f"{name!r} is no name of a parameter: use letters, digits and _")
    return identifier


def _is_number(value: Any) -> bool:
    """Whether `value` is a finite int or float; a bool is neither."""
    return isinstance(value, (int, float)) and not isinstance(value, bool) and math.isfinite(value)


def _interpolate(position: float, low: float, high: float, log: bool) -> float:
    """Interpolate from `low` at position 0 to `high` at position 1, geometrically if `log`; exact at both ends."""
    if log:
        return float(low ** (1.0 - position) * high**position)
    return (1.0 - position) * low + position * high


def _position_of(value: float, low: float, high: float, log: bool) -> float:
    """The inverse of `_interpolate`: the position of `value`."""
    if log:
        return math.log(value / low) / math.log(high / low)
    return (value - low) / (high - low)


#: A point of the unit cube: shape (dimensions,), values from 0 to 1.
UnitPoint = NDArray[np.float64]


class Space:
    """A search space, whose points are {name: value} in the order of `dimensions`.

    Values are int, float, str, bool or None. Raises OptionsError if there are no dimensions or two have the same name.
    """

    def __init__(self, dimensions: Iterable[Dimension]) -> None:
        self.dimensions = tuple(dimensions)
        self.names = tuple(dimension.name for dimension in self.dimensions)
        if not self.names:
            raise OptionsError("nothing to search: give at least one parameter its range")
        if twice := sorted({name for name in self.names if self.names.count(name) > 1}):
            raise OptionsError(f"{twice[0]} is there twice (- and _ are the same): drop or rename one")

    @property
    def size(self) -> int | None:
        """The number of points; None if a dimension is continuous."""
        sizes = [dimension.size for dimension in self.dimensions]
        return None if None in sizes else math.prod(size for size in sizes if size is not None)

    def sample(self, rng: np.random.Generator) -> dict[str, Value]:
        """A random point: uniform in each dimension, or log-uniform if its `log` is set."""
        return self.from_unit(rng.random(len(self.dimensions)))

    def to_unit(self, params: Parameters) -> UnitPoint:
        return np.array([dimension.to_unit(params[dimension.name]) for dimension in self.dimensions])

    def from_unit(self, unit: UnitPoint) -> dict[str, Value]:
        """The point at `unit`, which is clipped to the cube first."""
        positions = np.clip(unit, 0.0, 1.0).tolist()
        return {
            dimension.name: dimension.from_unit(position)
            for dimension, position in zip(self.dimensions, positions, strict=True)
        }

    def check(self, params: Parameters) -> None:
        """Raises OptionsError if `params` is not a point of this space."""
        if wrong := sorted(set(params).symmetric_difference(self.names)):
            fault = "is missing" if wrong[0] in self.names else "is not searched"
            raise OptionsError(f"{wrong[0]} {fault}: the search is over {', '.join(self.names)}")
        for dimension in self.dimensions:
            dimension.check(params[dimension.name])

    def recorded(self) -> list[dict[str, Any]]:
        """The dimensions as JSON objects, in their order."""
        return [dimension.recorded() for dimension in self.dimensions]

    def differences(self, recorded: Sequence[Mapping[str, Any]]) -> list[str]:
        """Describe how this space differs from the one that was `recorded`; an empty list if they are the same."""
        current = {dimension["name"]: dimension for dimension in self.recorded()}
        previous = {dimension["name"]: dimension for dimension in recorded}
        differences = [f"{name} is new" for name in current if name not in previous]
        differences += [f"{name} is gone" for name in previous if name not in current]
        differences += [
            change
            for name in current
            if name in previous
            for change in _describe_changes(current[name], previous[name])
        ]
        if not differences and list(current) != list(previous):
            differences = [f"the order is {', '.join(current)} (was {', '.join(previous)})"]
        return differences


def _describe_changes(current: Mapping[str, Any], previous: Mapping[str, Any]) -> list[str]:
    """Describe how a dimension has changed; if its type has, only that."""
    keys = ["type"] if current["type"] != previous["type"] else [*current]
    texts = [(key, json.dumps(current[key]), json.dumps(previous.get(key))) for key in keys]
    return [f"{current['name']}: {key} is {new} (was {old})" for key, new, old in texts if new != old]
