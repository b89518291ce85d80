"""Finds what each name of a search space sets: a parameter of the model, an option, or an argument of a function.

If the model takes `epochs`, `rounds`, `batch` or `seed`, and the space has values that the option cannot take, the name
goes to the model alone. If a `build` with `**kwargs` raises `KeyError` for a searched option, it is called again with
that value, which still sets the option too.
"""

from __future__ import annotations

import inspect
import math
import random
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import product
from typing import Any

from nnlo.model.spec import ModelSpec
from nnlo.optim.spec import is_torch_setting, takes_setting
from nnlo.optimize.space import Space
from nnlo.optimize.space_file import ALIASES
from nnlo.optimize.training.binding import FUNCTION_OPTIONS, KEPT_OPTIONS, FunctionArguments
from nnlo.optimize.trial import Parameters

#: The most combinations of other options with which a value of the search space is checked.
MAX_COMBINATIONS = 64


@dataclass(frozen=True)
class SearchedNames:
    """The names of a search space, and what may take their values.

    Attributes:
        options: The options that the user has given for all trials.
        searchable: The options that a space may set.
        keywords: The keywords of `nnlo.search` that have the names of conditional parameters.
    """

    space: Space
    source: ModelSpec
    options: dict[str, Any]
    searchable: set[str]
    keywords: Mapping[str, Any] = field(default_factory=dict)

    @property
    def fallbacks(self) -> dict[str, Any]:
        """The given values that take the way of a searched one, in the trials that do not meet its condition.

        A flag is among them if the optimizer's function takes the name, since it would overwrite what that has set.
        """
        flags = [name for name in self.space.names if name in self.options and "optimizer" in self.find_takers(name)]
        return {name: self.options[name] for name in flags} | dict(self.keywords)

    def decode(self, parameters: Parameters) -> dict[str, Any]:
        """The values that a trial gets for the searched names."""
        return self.fallbacks | self.space.decode(parameters)

    def find_setting(self, name: str) -> tuple[str, str] | None:
        """The option and its key that a searched name sets, as ("optimizer_params", "eps"); None for an option."""
        if name in self.source.parameters:
            return "model_params", name
        if name in self.searchable:
            return None
        if name not in FUNCTION_OPTIONS and self.source.takes_param(name) and self.is_left_over(name):
            return "model_params", name
        option, _, key = name.rpartition(".")
        return option or "optimizer_params", key

    def is_left_over(self, name: str) -> bool:
        """Whether nothing but the **kwargs of the model's function could take a name."""
        if not self.list_unknown([name]) or self.find_takers(name):
            return False
        optimizers = [options.get("optimizer", "") for options in self.list_function_choices()]
        return not any(takes_setting(one, name) for one in optimizers if inspect.isclass(getattr(one, "func", one)))

    def find_kept_options(self) -> dict[str, str]:
        """The searched parameters of the model that are named as one of KEPT_OPTIONS, each with that option."""
        aliases = {alias: option for alias, option in ALIASES.items() if option not in self.space.names}
        options = {name: aliases.get(name, name) for name in self.space.names if name in self.source.parameters}
        return {name: option for name, option in options.items() if option in KEPT_OPTIONS}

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

    def function_arguments(self, parameters: Parameters) -> FunctionArguments:
        """The values of a point, as arguments of the user's functions."""
        values = self.decode(parameters)
        chosen = {name: values[name] for name in FUNCTION_OPTIONS if name in values and not self.find_setting(name)}
        return FunctionArguments(self.source, self.options | chosen, values, self.list_unknown(values))


def list_combinations(grids: Mapping[str, Sequence[Any]]) -> list[Parameters]:
    """All combinations of these values or, if there are more than MAX_COMBINATIONS, that many at random."""
    if math.prod(map(len, grids.values())) <= MAX_COMBINATIONS:
        return [dict(zip(grids, values, strict=True)) for values in product(*grids.values())]
    rng = random.Random(0)
    return [{name: rng.choice(values) for name, values in grids.items()} for _ in range(MAX_COMBINATIONS)]
