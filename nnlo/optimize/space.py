"""The search space: named dimensions, whose values are plain enough for JSON to store unchanged.

A point has only the dimensions whose conditions it meets. A choice that JSON cannot store, such as a class, is a name
there; `Space.decode` gives the objects back.

Each dimension maps its values to the unit interval. A uniform draw from [0, 1] becomes a uniform draw of values, or a
log-uniform one if `log` is set. An integer k owns the range from k - 1/2 to k + 1/2, also on a log scale; all choices
own equal parts of the interval.
"""

from __future__ import annotations

import json
import math
import re
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass, field
from decimal import Decimal
from functools import cached_property
from typing import Any, ClassVar, TypeAlias

import numpy as np
from numpy.typing import NDArray

from nnlo.errors import OptionsError
from nnlo.optimize.trial import Parameters
from nnlo.options import to_python_number

Value: TypeAlias = int | float | str | bool | list[Any] | dict[str, Any] | None
#: By the name of another dimension, the values of which it must have one.
Condition: TypeAlias = dict[str, list[Value]]

#: Beyond this, the half-way points between neighbours may be lost to the rounding of floats, above all on a log scale.
LARGEST_INTEGER = 2**40
#: The most values of a dimension that a condition names.
MAX_BRANCHES = 10_000


@dataclass(frozen=True)
class Dimension(ABC):
    """A hyperparameter. Dashes in its name become underscores. Raises OptionsError for invalid settings.

    With `when={"optimizer": "sgd"}`, or a list of values there, only trials with such a value use it.
    """

    name: str
    when: Mapping[str, Any] = field(default_factory=dict, kw_only=True, hash=False)
    kind: ClassVar[str]

    def __post_init__(self) -> None:
        object.__setattr__(self, "name", _normalize_name(self.name))
        if not isinstance(self.when, Mapping):
            raise OptionsError(f"{self.name}: write a condition as when: {{optimizer: sgd}}, not {self.when!r}")
        object.__setattr__(self, "when", {_normalize_name(name): values for name, values in self.when.items()})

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

    def encode(self, value: Any) -> Value:
        """A value that the user gives, as a point holds it. Raises OptionsError if it is none of this dimension."""
        plain: Value = to_python_number(value)
        self.check(plain)
        return plain

    def decode(self, value: Value) -> Any:
        """What a trial gets for the value of its point."""
        return value

    @abstractmethod
    def recorded(self) -> dict[str, Any]:
        """The dimension as a JSON object."""


@dataclass(frozen=True)
class NumericRange(Dimension):
    """The numbers from `low` to `high`, both included; on a logarithmic scale if `log` is set.

    With a `step`, only low, low + step, ... belong to it, and `high` is lowered to the last of them.
    """

    low: float
    high: float
    log: bool = False
    step: float | None = None

    def __post_init__(self) -> None:
        super().__post_init__()
        for end in ("low", "high"):
            object.__setattr__(self, end, self._parse_bound(end, to_python_number(getattr(self, end))))
        if not isinstance(self.log, bool):
            raise OptionsError(f"{self.name}: log must be true or false, not {self.log!r}")
        if not self.low < self.high:
            raise OptionsError(f"{self.name}: low must be below high, but {self.low} is not below {self.high}")
        if self.log and self.low <= 0:
            raise OptionsError(f"{self.name}: log needs a low above 0, not {self.low}: raise it, or drop log")
        if self.step is not None:
            self._set_step(self._parse_bound("step", to_python_number(self.step)))

    def _set_step(self, step: float) -> None:
        if self.log:
            raise OptionsError(f"{self.name}: log and step exclude each other: drop one, or list the values as choices")
        span = Decimal(str(self.high)) - Decimal(str(self.low))
        if not span / LARGEST_INTEGER <= Decimal(str(step)) <= span:
            raise OptionsError(f"{self.name}: step must be above 0 and at most high - low, {span}, not {step}")
        object.__setattr__(self, "step", step)
        object.__setattr__(self, "high", self._at_step(int(span // Decimal(str(step)))))

    def _at_step(self, index: int) -> float:
        """low + index * step, in decimal arithmetic: three steps of 0.1 are 0.3."""
        return type(self.low)(Decimal(str(self.low)) + index * Decimal(str(self.step)))

    def _steps_to(self, value: float) -> float:
        """The number of steps from `low` to `value`."""
        return (value - self.low) / (self.step or 1)

    def _check_step(self, value: float) -> None:
        steps = self._steps_to(value)
        if self.step and not math.isclose(steps, round(steps), abs_tol=1e-8):
            raise OptionsError(f"{self.name} must be {self.low} plus a multiple of {self.step}, not {value!r}")

    def _from_unit_by_step(self, position: float) -> float:
        size = round(self._steps_to(self.high)) + 1
        return self._at_step(min(int(position * size), size - 1))

    def _grid_by_step(self, points: int) -> list[Value]:
        last = round(self._steps_to(self.high))
        points = min(points, last + 1)
        return [self._at_step(math.floor(k * last / (points - 1) + 0.5)) for k in range(points)]

    @abstractmethod
    def _parse_bound(self, end: str, value: Any) -> float:
        """Check and convert the limit called `end`. Raises OptionsError."""

    def recorded(self) -> dict[str, Any]:
        settings = {"name": self.name, "type": self.kind, "low": self.low, "high": self.high, "log": self.log}
        if self.step:
            settings["step"] = self.step
        return settings


@dataclass(frozen=True)
class Real(NumericRange):
    kind = "real"

    @property
    def size(self) -> int | None:
        return round(self._steps_to(self.high)) + 1 if self.step else None

    def from_unit(self, position: float) -> float:
        if self.step:
            return self._from_unit_by_step(position)
        return min(max(_interpolate(position, self.low, self.high, self.log), self.low), self.high)

    def to_unit(self, value: Any) -> float:
        margin = (self.step or 0) / 2
        return _position_of(value, self.low - margin, self.high + margin, self.log)

    def grid(self, points: int) -> Sequence[Value]:
        if self.step:
            return self._grid_by_step(points)
        return [self.from_unit(k / (points - 1)) for k in range(points)]

    def check(self, value: Any) -> None:
        if not _is_number(value) or not self.low <= value <= self.high:
            raise OptionsError(f"{self.name} must be a number from {self.low} to {self.high}, not {value!r}")
        self._check_step(value)

    def encode(self, value: Any) -> float:
        self.check(to_python_number(value))
        return float(value)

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
        return round(self._steps_to(self.high)) + 1

    def from_unit(self, position: float) -> int:
        if self.step:
            return int(self._from_unit_by_step(position))
        return self._nearest(_interpolate(position, self.low - 0.5, self.high + 0.5, self.log))

    def to_unit(self, value: Any) -> float:
        margin = (self.step or 1) / 2
        return _position_of(value, self.low - margin, self.high + margin, self.log)

    def grid(self, points: int) -> Sequence[Value]:
        if self.step:
            return self._grid_by_step(points)
        if self.size <= points:
            return range(self.low, self.high + 1)
        positions = (k / (points - 1) for k in range(points))
        return sorted({self._nearest(_interpolate(position, self.low, self.high, self.log)) for position in positions})

    def check(self, value: Any) -> None:
        if not isinstance(value, int) or isinstance(value, bool) or not self.low <= value <= self.high:
            raise OptionsError(f"{self.name} must be a whole number from {self.low} to {self.high}, not {value!r}")
        self._check_step(value)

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
    """One of `choices`, which have no order, and no two of which are equal.

    Attributes:
        values: The choices as points hold them: a tuple is a list, and an object such as a class is its name.
    """

    choices: tuple[Any, ...]
    values: tuple[Value, ...] = field(init=False, repr=False, compare=False)
    kind = "categorical"

    def __post_init__(self) -> None:
        super().__post_init__()
        if not isinstance(self.choices, (list, tuple)) or not self.choices:
            raise OptionsError(f"{self.name}: choices must be a list of at least one, not {self.choices!r}")
        object.__setattr__(self, "choices", tuple(map(to_python_number, self.choices)))
        values: list[Value] = []
        for index, choice in enumerate(self.choices):
            value = self._to_plain(choice)
            if value in values:
                other = self.choices[values.index(value)]
                if other is choice or value == choice or isinstance(value, (list, dict)):
                    raise OptionsError(
                        f"{self.name}: the choices {other!r} and {choice!r} are the same: drop one of them"
                    )
                value = f"{value} #{index + 1}"  # another object of the same name, such as a second lambda
            values.append(value)
        object.__setattr__(self, "values", tuple(values))

    def _to_plain(self, choice: Any) -> Value:
        """The choice in JSON's types, the same in every process."""
        if isinstance(choice, (np.generic, np.ndarray)):
            choice = choice.tolist()
        if isinstance(choice, (list, tuple)):
            return [self._to_plain(item) for item in choice]
        if isinstance(choice, Mapping):
            return {str(key): self._to_plain(item) for key, item in choice.items()}
        if isinstance(choice, float) and not math.isfinite(choice):
            raise OptionsError(f"{self.name}: a choice must be a finite number, not {choice!r}: or use null")
        if choice is None or isinstance(choice, (str, int, float)):
            plain: Value = json.loads(json.dumps(choice))  # the member of an enum becomes its value
            return plain
        name = getattr(choice, "__name__", None) or repr(choice)
        return " ".join(re.sub(r" at 0x[0-9a-fA-F]+", "", name).split())

    @property
    def size(self) -> int:
        return len(self.choices)

    def from_unit(self, position: float) -> Value:
        return self.values[min(int(position * self.size), self.size - 1)]

    def to_unit(self, value: Any) -> float:
        return (self.values.index(value) + 0.5) / self.size

    def grid(self, points: int) -> Sequence[Value]:
        return self.values

    def check(self, value: Any) -> None:
        if not any(value == choice and type(value) is type(choice) for choice in self.values):
            raise OptionsError(f"{self.name} must be one of {', '.join(map(repr, self.values))}, not {value!r}")

    def encode(self, value: Any) -> Value:
        for choice, plain in zip(self.choices, self.values, strict=True):
            if choice is value:
                return plain
        plain = self._to_plain(value)
        if plain not in self.values:
            self.check(plain)
        return self.values[self.values.index(plain)]

    def decode(self, value: Value) -> Any:
        """A copy of the choice, so that a model that changes a list, or trains a layer, affects no later trial."""
        return deepcopy(self.choices[self.values.index(value)])

    def recorded(self) -> dict[str, Any]:
        return {"name": self.name, "type": self.kind, "choices": list(self.values)}


def _normalize_name(name: Any) -> str:
    identifier = name.replace("-", "_") if isinstance(name, str) else ""
    if not all(part.isidentifier() for part in identifier.split(".", 1)):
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
    """A search space, whose points are {name: value} in the order of `dimensions`, without those that are not used.

    Attributes:
        conditions: For each dimension, all that must hold for a trial to use it, including the conditions of those
            that it names. These precede it here.

    Raises:
        OptionsError: If there are no dimensions, two have the same name, or a condition can never hold.
    """

    def __init__(self, dimensions: Iterable[Dimension]) -> None:
        self.dimensions = tuple(dimensions)
        self.names = tuple(dimension.name for dimension in self.dimensions)
        if not self.names:
            raise OptionsError("nothing to search: give at least one parameter its range")
        if twice := sorted({name for name in self.names if self.names.count(name) > 1}):
            raise OptionsError(f"{twice[0]} is there twice (- and _ are the same): drop or rename one")
        self.by_name = dict(zip(self.names, self.dimensions, strict=True))
        self.conditions: dict[str, Condition] = {}
        for name in self.names:
            self._resolve_condition(name, ())

    def _resolve_condition(self, name: str, dependents: tuple[str, ...]) -> Condition:
        """Enter a dimension in `conditions`, after those that it names, and return its entry."""
        if name in dependents:
            raise OptionsError(f"{name} depends on itself ({' -> '.join([*dependents, name])}): drop a condition")
        if name not in self.conditions:
            condition: Condition = {}
            for parent, given in self.by_name[name].when.items():
                own = {parent: self._parse_values(name, parent, given)}
                for key, values in (self._resolve_condition(parent, (*dependents, name)) | own).items():
                    condition[key] = [value for value in values if value in condition.get(key, values)]
                    if not condition[key]:
                        raise OptionsError(f"{name}: no value of {key} meets its conditions: change them, or drop it")
            self.conditions[name] = condition
        return self.conditions[name]

    def _parse_values(self, name: str, parent: str, given: Any) -> list[Value]:
        """The values that the condition of `name` allows for `parent`: one is given, or a list of them."""
        dimension = self.by_name.get(parent)
        if dimension is None:
            raise OptionsError(f"{name}: its condition names {parent}, which is not searched: add it, or drop that")
        if isinstance(dimension, Real) or (dimension.size or 0) > MAX_BRANCHES:
            raise OptionsError(f"{name}: {parent} has too many values for a condition: make it a list of choices")
        if isinstance(given, (list, tuple, range)):
            with suppress(OptionsError):  # a list may be one choice
                return [dimension.encode(given)]
        else:
            given = [given]
        try:
            return [dimension.encode(value) for value in given]
        except OptionsError as error:
            raise OptionsError(f"{name}: in its condition, {error}") from None

    @property
    def is_conditional(self) -> bool:
        """Whether a dimension has a condition."""
        return any(self.conditions.values())

    @property
    def is_plain(self) -> bool:
        """Whether `recorded` has all of it: no choice is a tuple, a class or another object that JSON lacks."""
        return all(repr(one.choices) == repr(one.values) for one in self.dimensions if isinstance(one, Categorical))

    def uses(self, name: str, params: Parameters) -> bool:
        """Whether a trial with these values of other dimensions uses the dimension `name`."""
        return all(key in params and params[key] in values for key, values in self.conditions[name].items())

    def drop_unused(self, params: Parameters) -> dict[str, Value]:
        """The values without those of dimensions that a trial with the others does not use."""
        return {name: params[name] for name in self.names if name in params and self.uses(name, params)}

    def decode(self, params: Parameters) -> dict[str, Any]:
        """A point as a trial gets it: with the choices as they were given, such as tuples and classes."""
        return {name: self.by_name[name].decode(value) for name, value in params.items()}

    @cached_property
    def size(self) -> int | None:
        """The number of points; None if a dimension is continuous."""
        if any(dimension.size is None for dimension in self.dimensions):
            return None
        return self.count({})

    def count(self, axes: Mapping[str, Sequence[Value]]) -> int:
        """The number of points if each dimension has the values in `axes` or, if it is not there, all of its own."""
        counts = Counter({frozenset[str](): 1})  # of the points so far, by the later dimensions that they do not use
        for name in self.conditions:
            size = len(axes[name]) if name in axes else self.by_name[name].size or 0
            children = {child: condition[name] for child, condition in self.conditions.items() if name in condition}
            branches = Counter({frozenset[str](): size})
            if children:
                values = axes.get(name) or self.by_name[name].grid(size)
                branches = Counter(frozenset(c for c in children if value not in children[c]) for value in values)
            previous, counts = counts, Counter()
            for unused, count in previous.items():
                if name in unused:
                    counts[unused - {name}] += count
                    continue
                for ruled_out, ways in branches.items():
                    counts[unused | ruled_out] += count * ways
        return counts.total()

    def sample(self, rng: np.random.Generator) -> dict[str, Value]:
        """A random point: uniform in each dimension, or log-uniform if its `log` is set."""
        return self.from_unit(rng.random(len(self.dimensions)))

    def to_unit(self, params: Parameters) -> UnitPoint:
        """The position of a point in the unit cube; it is in the middle of the dimensions that it does not use."""
        return np.array([self.by_name[name].to_unit(params[name]) if name in params else 0.5 for name in self.names])

    def from_unit(self, unit: UnitPoint) -> dict[str, Value]:
        """The point at `unit`, which is clipped to the cube first."""
        positions = np.clip(unit, 0.0, 1.0).tolist()
        pairs = zip(self.dimensions, positions, strict=True)
        return self.drop_unused({dimension.name: dimension.from_unit(position) for dimension, position in pairs})

    def check(self, params: Parameters) -> None:
        """Raises OptionsError if `params` is not a point of this space."""
        used = [name for name in self.names if self.uses(name, params)]
        if wrong := sorted(set(params).symmetric_difference(used)):
            fault = "is missing" if wrong[0] in used else "is not searched"
            raise OptionsError(f"{wrong[0]} {fault}: the search is over {', '.join(used)}")
        for name in used:
            self.by_name[name].check(params[name])

    def recorded(self) -> list[dict[str, Any]]:
        """The dimensions as JSON objects, in their order."""
        recorded = [dimension.recorded() for dimension in self.dimensions]
        for settings in recorded:
            if condition := self.conditions[settings["name"]]:
                settings["when"] = condition
        return recorded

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
    keys = ["type"] if current["type"] != previous["type"] else [*{**current, **previous}]
    texts = [(key, json.dumps(current.get(key)), json.dumps(previous.get(key))) for key in keys]
    return [f"{current['name']}: {key} is {new} (was {old})" for key, new, old in texts if new != old]
