"""The arguments of `nnlo.search` that no flag of OptimizationDriver has in the same form."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any

from nnlo.errors import OptionsError
from nnlo.optimize.arguments import SearchArguments
from nnlo.optimize.objective import UNNAMED, attach_modes
from nnlo.optimize.pruners import PRUNERS
from nnlo.optimize.searchers.optuna import GivenSampler
from nnlo.optimize.space import Space
from nnlo.optimize.space_file import as_space
from nnlo.options import build_options

_DIRECTIONS = {"minimize": "min", "maximize": "max", "min": "min", "max": "max"}


def check_space(space: Any) -> Space:
    """The argument `space` as a Space. Raises OptionsError."""
    if not isinstance(space, Mapping | Sequence | Space) or isinstance(space, str):
        raise OptionsError(f"space must be a dict such as {{'lr': (1e-4, 0.1, 'log')}}, not {space!r:.60}")
    return as_space(space)


def check_costs(costs: Any) -> dict[str, Any]:
    """The keyword `costs` as a dict of functions by their names. Raises OptionsError."""
    if costs is None:
        return {}
    if not isinstance(costs, Mapping) or not all(isinstance(name, str) and callable(costs[name]) for name in costs):
        raise OptionsError(f"costs must be a dict of functions, such as {{'flops': count_flops}}, not {costs!r:.60}")
    return dict(costs)


def translate_keywords(keywords: Mapping[str, Any], trials: int | None, default_figure: str) -> dict[str, Any]:
    """The keywords with `trials` as num_iterations, `direction` within the objectives, and seconds as text.

    Raises:
        OptionsError: For keywords that contradict each other.
    """
    options = dict(keywords)
    for name in ("search_space", "model"):
        if name in options:
            raise OptionsError(f"search() has no option {name}: give `build` and `space` as its first arguments")
    for name in ("timeout", "trial_timeout"):
        if isinstance(options.get(name), int | float):
            options[name] = f"{options[name]:f}s"
    if not isinstance(options.get("pruner"), str | None):
        raise OptionsError(f"pruner takes a name, not an object: give one of {', '.join(PRUNERS)}")
    if not isinstance(options.get("optuna_sampler"), str | None):
        options["optuna_sampler"] = GivenSampler(options["optuna_sampler"])
        options["hyper_opt"] = options.get("hyper_opt") or "optuna"
    for name in ("direction", "directions"):  # Optuna has both
        if (direction := options.pop(name, None)) is not None:
            options |= _add_directions(options, direction, default_figure)
    if trials is None:
        return options
    if "num_iterations" in options:
        raise OptionsError("trials and num_iterations both give the length of the search: drop one")
    options["num_iterations"] = trials
    if options.get("hyper_opt") == "genetic":  # which counts generations
        sizes = build_options(SearchArguments, options)
        options["num_iterations"] = math.ceil(trials / sizes.ga_populations)
    return options


def _add_directions(options: Mapping[str, Any], direction: object, default_figure: str) -> dict[str, Any]:
    """The option that names the objectives, with one direction, or each of a list, written into it."""
    directions = list(direction) if isinstance(direction, list | tuple) else [direction]
    texts = attach_modes(SearchArguments(objectives=options.get("objectives") or ()).objectives)
    figure = str(options.get("figure_of_merit") or default_figure)
    if not texts and len(directions) == 1:
        return {"figure_of_merit": _add_direction("figure_of_merit", figure, directions[0])}
    if not texts and figure == UNNAMED:
        texts = [f"{UNNAMED}_{index}" for index in range(len(directions))]
    if not texts or len(texts) != len(directions):
        raise OptionsError(f"direction={direction!r} does not match objectives={texts}: give as many of each")
    return {"objectives": [_add_direction("objectives", *pair) for pair in zip(texts, directions, strict=True)]}


def _add_direction(option: str, figure: str, direction: object) -> str:
    mode = _DIRECTIONS.get(str(direction))
    if mode is None:
        raise OptionsError(f"direction must be 'minimize' or 'maximize', not {direction!r}")
    name, _, own_mode = map(str.strip, figure.partition(","))
    if own_mode not in ("", mode):
        raise OptionsError(f"direction={direction!r} contradicts {option}={figure!r}: drop one")
    return f"{name},{mode}"
