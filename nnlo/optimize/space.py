"""The search space: named dimensions, and the conditions under which a trial uses them.

A point has only the dimensions whose conditions it meets. A choice that JSON cannot store, such as a class, is a name
there; `Space.decode` gives the objects back.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from typing import Any, TypeAlias

import numpy as np
from numpy.typing import NDArray

from nnlo.errors import OptionsError
from nnlo.optimize.dimensions import Categorical, Dimension, Integer, NumericRange, Real, Value
from nnlo.optimize.trial import Parameters
from nnlo.text.redaction import equal_but_for_secrets, is_redacted

__all__ = ["Categorical", "Condition", "Dimension", "Integer", "NumericRange", "Real", "Space", "UnitPoint", "Value"]

#: The most values of a dimension that a condition names.
MAX_BRANCHES = 10_000

#: By the name of another dimension, the values of which it must have one.
Condition: TypeAlias = dict[str, list[Value]]
#: A point of the unit cube: shape (dimensions,), values from 0 to 1.
UnitPoint = NDArray[np.float64]


class Space:
    """A search space, whose points are {name: value} in the order of `dimensions`, without unused dimensions.

    Attributes:
        conditions: For each dimension, all that must hold for a trial to use it, including the conditions of the
            dimensions that it names. These dimensions precede it here.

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
            fix = "add it, or drop the condition"
            raise OptionsError(f"{name}: its condition names {parent}, which is not searched: {fix}")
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
    def is_plain(self) -> bool:
        """Whether `recorded` has all of it: no choice is a tuple, a class or another object that JSON lacks."""
        return all(repr(one.choices) == repr(one.values) for one in self.dimensions if isinstance(one, Categorical))

    def uses(self, name: str, params: Parameters) -> bool:
        """Whether a trial with these values of other dimensions uses the dimension `name`."""
        return all(key in params and params[key] in values for key, values in self.conditions[name].items())

    def drop_unused(self, params: Parameters) -> dict[str, Value]:
        """The values, without the dimensions whose conditions they do not meet."""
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

    def mask_stored(self, params: Parameters, recorded: Sequence[Mapping[str, Any]]) -> dict[str, Value]:
        """A point of the same space as it was `recorded`, with marks for the secrets that earlier releases stored."""
        point = dict(params)
        for dimension, stored in zip(self.dimensions, recorded, strict=True):
            name = dimension.name
            if isinstance(dimension, Categorical) and name in point and point[name] in stored["choices"]:
                point[name] = dimension.values[stored["choices"].index(point[name])]
        return point

    def differences(self, recorded: Sequence[Mapping[str, Any]]) -> list[str]:
        """Describe how this space differs from the `recorded` space; an empty list if they are the same."""
        current = {dimension["name"]: dimension for dimension in self.recorded()}
        previous = {dimension["name"]: dimension for dimension in recorded}
        differences = [f"{name} is new" for name in current if name not in previous]
        differences += [f"{name} is gone" for name in previous if name not in current]
        for name in current:
            if name in previous:
                differences += _describe_changes(current[name], previous[name])
        if not differences and list(current) != list(previous):
            differences = [f"the order is {', '.join(current)} (was {', '.join(previous)})"]
        return differences


def _describe_changes(current: Mapping[str, Any], previous: Mapping[str, Any]) -> list[str]:
    """Describe how a dimension has changed; if its type has, only that."""
    keys = ["type"] if current["type"] != previous["type"] else [*{**current, **previous}]
    masked = [key for key in keys if is_redacted(current.get(key))]
    keys = [key for key in keys if key not in masked or not equal_but_for_secrets(current[key], previous.get(key))]
    texts = [(key, json.dumps(current.get(key)), json.dumps(previous.get(key))) for key in keys]
    return [f"{current['name']}: {key} is {new} (was {old})" for key, new, old in texts if new != old]
