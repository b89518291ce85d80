"""Converts scikit-optimize's dimensions, in a list or as the entries of a dict, to those of a search space."""

from __future__ import annotations

import sys
from collections.abc import Iterable
from typing import Any

from nnlo.errors import OptionsError
from nnlo.optimize.space import Categorical, Dimension, Integer, Real, Space
from nnlo.options import to_python_number


def space_from_skopt(dimensions: Iterable[Any], owner: str) -> Space:
    """The search space of scikit-optimize dimensions. Raises OptionsError, whose message names the model as `owner`."""
    try:
        return Space([_convert_named(dimension) for dimension in dimensions])
    except OptionsError as error:
        raise OptionsError(f"{owner}: get_model.parameter_range: {error}") from None


def _convert_named(dimension: Any) -> Dimension:
    if not is_skopt_dimension(dimension):
        raise OptionsError(
            f"{dimension!r} is not a dimension: write skopt.space.Real(low, high, name='...') or the like"
        )
    if dimension.name is None:
        raise OptionsError(f"{dimension} has no name: add name='...'")
    return convert_skopt_dimension(dimension.name, dimension)


def is_skopt_dimension(value: object) -> bool:
    """Whether a value is a dimension of scikit-optimize. It does not import that, which takes seconds."""
    skopt = sys.modules.get("skopt.space")
    return skopt is not None and isinstance(value, (skopt.Real, skopt.Integer, skopt.Categorical))


def convert_skopt_dimension(name: str, dimension: Any) -> Dimension:
    """A dimension of scikit-optimize under this name, whatever its own is. Raises OptionsError."""
    from skopt import space as skopt

    if isinstance(dimension, skopt.Categorical):
        if dimension.prior is not None:
            raise OptionsError(f"{name}: all choices are equally likely here: drop prior=...")
        return Categorical(name, tuple(map(to_python_number, dimension.categories)))
    kind = Integer if isinstance(dimension, skopt.Integer) else Real
    low, high = map(to_python_number, (dimension.low, dimension.high))
    return kind(name, low, high, dimension.prior == "log-uniform")
