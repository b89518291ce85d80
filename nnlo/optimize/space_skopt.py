"""Converts the scikit-optimize dimensions in a model's `get_model.parameter_range` to a search space."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from nnlo.errors import OptionsError
from nnlo.optimize.space import Categorical, Dimension, Integer, Real, Space
from nnlo.options import to_python_number


def space_from_skopt(dimensions: Iterable[Any], owner: str) -> Space:
    """The search space of scikit-optimize dimensions. Raises OptionsError, whose message names the model as `owner`."""
    try:
        return Space([_convert_dimension(dimension) for dimension in dimensions])
    except OptionsError as error:
        raise OptionsError(f"{owner}: get_model.parameter_range: {error}") from None


def _convert_dimension(dimension: Any) -> Dimension:
    from skopt import space as skopt  # takes seconds, unless skopt dimensions were given: then it is imported already

    if not isinstance(dimension, (skopt.Real, skopt.Integer, skopt.Categorical)):
        raise OptionsError(
            f"{dimension!r} is not a dimension: write skopt.space.Real(low, high, name='...') or the like"
        )
    if dimension.name is None:
        raise OptionsError(f"{dimension} has no name: add name='...'")
    if isinstance(dimension, skopt.Categorical):
        if dimension.prior is not None:
            raise OptionsError(f"{dimension.name}: all choices are equally likely here: drop prior=...")
        return Categorical(dimension.name, tuple(map(to_python_number, dimension.categories)))
    kind = Integer if isinstance(dimension, skopt.Integer) else Real
    low, high = map(to_python_number, (dimension.low, dimension.high))
    return kind(dimension.name, low, high, dimension.prior == "log-uniform")
