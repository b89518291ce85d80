"""The dimensions of a search space, whose values are plain enough for JSON to store unchanged.

Each dimension maps its values to the unit interval. A uniform draw from [0, 1] becomes a uniform draw of values, or a
log-uniform one if `log` is set. An integer k owns the range from k - 1/2 to k + 1/2, also on a log scale; all choices,
and all values of a range with a step, own equal parts of the interval.
"""

from __future__ import annotations

import json
import math
import re
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass, field
from decimal import Decimal
from functools import partial
from typing import Any, ClassVar, TypeAlias

import numpy as np

from nnlo.errors import OptionsError
from nnlo.options import to_python_number
from nnlo.text.formatting import is_finite_number
from nnlo.text.redaction import mask

Value: TypeAlias = int | float | str | bool | list[Any] | dict[str, Any] | None

#: Beyond this, the half-way points between neighbours may be lost to the rounding of floats, above all on a log scale.
LARGEST_INTEGER = 2**40


@dataclass(frozen=True)
class Dimension(ABC):
    """A hyperparameter. Raises OptionsError for invalid settings.

    With `when={"optimizer": "sgd"}`, or a list of values there, only trials with such a value use it.

    Attributes:
        name: Its name in points and files, as `normalize_name` returns it.
        given_name: The name as the user has spelt it.
    """

    name: str
    when: Mapping[str, Any] = field(default_factory=dict, kw_only=True, hash=False)
    given_name: str = field(init=False, repr=False, compare=False)
    kind: ClassVar[str]

    def __post_init__(self) -> None:
        object.__setattr__(self, "given_name", self.name)
        object.__setattr__(self, "name", normalize_name(self.name))
        if not isinstance(self.when, Mapping):
            raise OptionsError(f"{self.name}: write a condition as when: {{optimizer: sgd}}, not {self.when!r}")
        object.__setattr__(self, "when", {normalize_name(name): values for name, values in self.when.items()})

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
            problem = f"low must be below high, but {self.low} is not below {self.high}"
            raise OptionsError(f"{self.name}: {problem}: give a range, or one number as a constant")
        if self.log and self.low <= 0:
            raise OptionsError(f"{self.name}: log needs a low above 0, not {self.low}: raise it, or drop log")
        if self.step == 1 and isinstance(self, Integer):  # which Optuna gives to all whole numbers
            object.__setattr__(self, "step", None)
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

    def to_unit(self, value: Any) -> float:
        margin = 0.0 if self.size is None else (self.step or 1) / 2
        return position_of(value, self.low - margin, self.high + margin, self.log)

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

    def grid(self, points: int) -> Sequence[Value]:
        if self.step:
            return self._grid_by_step(points)
        return [self.from_unit(k / (points - 1)) for k in range(points)]

    def check(self, value: Any) -> None:
        if not is_finite_number(value) or not self.low <= value <= self.high:
            raise OptionsError(f"{self.name} must be a number from {self.low} to {self.high}, not {value!r}")
        self._check_step(value)

    def encode(self, value: Any) -> float:
        self.check(to_python_number(value))
        return float(value)

    def _parse_bound(self, end: str, value: Any) -> float:
        if not is_finite_number(value):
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
        if not is_finite_number(value) or value != int(value):
            raise OptionsError(f"{self.name}: {end} must be a whole number, not {value!r}: or make it real")
        if abs(value) > LARGEST_INTEGER:
            raise OptionsError(f"{self.name}: {end} must be within 2^40 of 0, not {value}")
        return int(value)


@dataclass(frozen=True)
class Categorical(Dimension):
    """One of `choices`, which have no order, and no two of which are equal.

    Attributes:
        values: The choices as points hold them: a tuple is a list, a class or other object its name, a secret a mark.
    """

    choices: tuple[Any, ...]
    values: tuple[Value, ...] = field(init=False, repr=False, compare=False)
    _unmasked: tuple[Value, ...] = field(init=False, repr=False, compare=False)
    kind = "categorical"

    def __post_init__(self) -> None:
        super().__post_init__()
        if not isinstance(self.choices, (list, tuple)) or not self.choices:
            raise OptionsError(f"{self.name}: choices must be a list of at least one value, not {self.choices!r}")
        object.__setattr__(self, "choices", tuple(map(to_python_number, self.choices)))
        values: list[Value] = []
        for index, choice in enumerate(self.choices):
            value = self._to_plain(choice)
            if value in values:
                other = self.choices[values.index(value)]
                if other is choice or isinstance(value, (list, dict)) or value == choice:
                    raise OptionsError(
                        f"{self.name}: the choices {other!r} and {choice!r} are the same: drop one of them"
                    )
                value = f"{value} #{index + 1}"  # another object of the same name, such as a second lambda
            values.append(value)
        object.__setattr__(self, "_unmasked", tuple(values))
        masked: list[Value] = []
        for number, value in enumerate(mask(values, self.name), 1):
            masked.append(f"{value} #{number}" if value in masked else value)
        object.__setattr__(self, "values", tuple(masked))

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
        if isinstance(choice, partial):
            arguments = [str(self._to_plain(value)) for value in choice.args]
            arguments += [f"{key}={self._to_plain(value)}" for key, value in choice.keywords.items()]
            return f"{self._to_plain(choice.func)}({', '.join(arguments)})"
        name = getattr(choice, "__name__", None) or repr(choice)
        if name == object.__repr__(choice):
            return type(choice).__name__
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
        if plain in self._unmasked:
            return self.values[self._unmasked.index(plain)]
        if plain not in self.values:
            self.check(plain)
        return self.values[self.values.index(plain)]

    def decode(self, value: Value) -> Any:
        """A copy of the choice, so that a model that changes a list, or trains a layer, affects no later trial."""
        return deepcopy(self.choices[self.values.index(value)])

    def recorded(self) -> dict[str, Any]:
        return {"name": self.name, "type": self.kind, "choices": list(self.values)}


def normalize_name(name: Any) -> str:
    """The name with underscores for dashes, if that makes it a Python name. Raises OptionsError if it is no text."""
    if not (isinstance(name, str) and name):
        raise OptionsError(f"{name!r} is not a valid parameter name: give a text, such as 'width'")
    identifier = name.replace("-", "_")
    return identifier if is_python_name(identifier) else name


def is_python_name(name: str) -> bool:
    """Whether a name could be that of an argument or an option, or of an entry of one, as in optimizer_params.eps."""
    return all(part.isidentifier() for part in name.split(".", 1))


def _interpolate(position: float, low: float, high: float, log: bool) -> float:
    """Interpolate from `low` at position 0 to `high` at position 1, geometrically if `log`; exact at both ends."""
    if log:
        return float(low ** (1.0 - position) * high**position)
    return (1.0 - position) * low + position * high


def position_of(value: float, low: float, high: float, log: bool) -> float:
    """The inverse of `_interpolate`: the position of `value`."""
    if log:
        return math.log(value / low) / math.log(high / low)
    return (value - low) / (high - low)
