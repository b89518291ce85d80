"""Finds what each name of a search space sets: a parameter of the model, an option, or an argument of a function."""

from __future__ import annotations

import math
import random
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import product
from typing import Any

from nnlo.model.spec import ModelSpec
from nnlo.optim.spec import is_torch_setting
from nnlo.optimize.space import Space
from nnlo.optimize.training.binding import FUNCTION_OPTIONS, FunctionArguments
from nnlo.optimize.trial import Parameters

#: The most combinations of other options with which a value of the search space is checked.
MAX_COMBINATIONS = 64


@dataclass(frozen=True)
class SearchedNames:
    """The names of a search space, and what may take their values.

    Attributes:
        space: The search space.
        source: The model.
        options: The options that the user has given for all trials.
        searchable: The options that a space may set.
    """

    space: Space
    source: ModelSpec
    options: dict[str, Any]
    searchable: set[str]

    def find_setting(self, name: str) -> tuple[str, str] | None:
        """The option and its key that a searched name sets, as ("optimizer_params", "eps"); None for an option."""
        if name in self.source.parameters:
            return "model_params", name
        if name in self.searchable:
            return None
        option, _, key = name.rpartition(".")
        return option or "optimizer_params", key

    def list_unknown(self, names: Iterable[str]) -> list[str]:
        """The names that neither the model, the training nor any of torch's optimizers has."""
        known = {*self.source.parameters, *self.searchable}
        return [name for name in names if not (name in known or "." in name or is_torch_setting(name))]

    def list_function_choices(self) -> list[dict[str, Any]]:
        """The options, once for each combination of the searched optimizers, schedulers, losses and steps."""
        names = [name for name in self.space.names if name in FUNCTION_OPTIONS and not self.find_setting(name)]
        points = list_combinations({name: self.space.by_name[name].grid(2) for name in names})
        return [self.options | self.space.decode(point) for point in points]

    def find_takers(self, name: str) -> set[str]:
        """The functions that get a searched name in some trial."""
        unknown = self.list_unknown([name])
        choices = (FunctionArguments(self.source, one, {name: None}, unknown) for one in self.list_function_choices())
        return {role for arguments in choices for role in arguments.takers(name)}

    def list_varying(self) -> list[str]:
        """The names that have more than one value."""
        return [dimension.name for dimension in self.space.dimensions if dimension.size != 1]

    def function_arguments(self, parameters: Parameters) -> FunctionArguments:
        """The values of a point, as arguments of the user's functions."""
        values = self.space.decode(parameters)
        chosen = {name: values[name] for name in FUNCTION_OPTIONS if name in values and not self.find_setting(name)}
        return FunctionArguments(self.source, self.options | chosen, values, self.list_unknown(values))


def list_combinations(grids: Mapping[str, Sequence[Any]]) -> list[Parameters]:
    """All combinations of these values or, if there are more than MAX_COMBINATIONS, that many at random."""
    if math.prod(map(len, grids.values())) <= MAX_COMBINATIONS:
        return [dict(zip(grids, values, strict=True)) for values in product(*grids.values())]
    rng = random.Random(0)
    return [{name: rng.choice(values) for name, values in grids.items()} for _ in range(MAX_COMBINATIONS)]
