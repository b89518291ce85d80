"""Maximises an acquisition function over a search space, by an evolution strategy in the unit cube.

Only real points of the space are scored. A gradient method would find improvement between two whole numbers, or in a
parameter that the point does not use.
"""

from __future__ import annotations

from collections.abc import Callable

import numpy as np

from nnlo.optimize.searchers.draws import SAME, measure_distances
from nnlo.optimize.searchers.surrogate import Array, Surrogate
from nnlo.optimize.space import Space

RANDOM_CANDIDATES = 1000

#: In each generation, the best candidates so far are the parents.
PARENTS = 10
CHILDREN = 120

#: For each generation, the standard deviation of a mutation.
SPREADS = np.geomspace(0.4, 0.004, 12)

#: Two points with the same choices are neighbours if no number differs by more than this share of its range.
NEAR = 0.02


def rank_candidates(space: Space, score: Callable[[Array], Array], starts: Array, rng: np.random.Generator) -> Array:
    """Points of the unit cube by falling score, from two searches: one from random points, and one from `starts`."""
    anywhere = rng.random((RANDOM_CANDIDATES, len(space.names)))
    units, scores = zip(*(_evolve(space, score, first, rng) for first in (anywhere, starts)), strict=True)
    return np.vstack(units)[np.argsort(-np.hstack(scores), kind="stable")]


def defer_repeats(space: Space, surrogate: Surrogate, candidates: Array, tried: Array) -> Array:
    """The candidates in their order, but those that nearly repeat a tried point come last, the closest at the end.

    With noisy costs, the expected improvement can stay highest at the best point, above all at the end of a range.
    A neighbour of tried points is worth a trial only if its predicted cost is below theirs, as near a minimum.
    """
    points = snap(space, candidates)
    distances = measure_distances(space, points, tried)
    nearest = distances.min(axis=1)
    costs, _ = surrogate.predict(np.vstack([points, tried]))
    costs_to_beat = np.where(distances <= NEAR, costs[len(points) :], np.inf).min(axis=1)
    is_new = (nearest > SAME) & (costs[: len(points)] < costs_to_beat)
    return candidates[np.argsort(np.where(is_new, -np.inf, -nearest), kind="stable")]


def _evolve(
    space: Space, score: Callable[[Array], Array], units: Array, rng: np.random.Generator
) -> tuple[Array, Array]:
    """The points `units` and all their descendants, and their scores."""
    scores = score(snap(space, units))
    for spread in SPREADS:
        _, distinct = np.unique(-scores, return_index=True)
        mothers, fathers = rng.choice(units[distinct[:PARENTS]], (2, CHILDREN))
        children = np.where(_choose_genes(rng, mothers), fathers, mothers)
        children += _choose_genes(rng, children) * rng.normal(0.0, spread, children.shape)
        children = np.clip(children, 0.0, 1.0)
        units = np.vstack([units, children])
        scores = np.hstack([scores, score(snap(space, children))])
    return units, scores


def _choose_genes(rng: np.random.Generator, units: Array) -> Array:
    """1 for a random share of each point's coordinates, and 0 for the others."""
    return (rng.random(units.shape) < rng.random((len(units), 1))).astype(np.float64)


def snap(space: Space, units: Array) -> Array:
    """`space.to_unit(space.from_unit(unit))` for each row, without the work for continuous dimensions."""
    snapped = units.copy()
    values = {}
    for column, dimension in enumerate(space.dimensions):
        if dimension.size is not None:
            values[dimension.name] = [dimension.from_unit(position) for position in units[:, column].tolist()]
            snapped[:, column] = [dimension.to_unit(value) for value in values[dimension.name]]
    for column, name in enumerate(space.names):
        for parent, allowed in space.conditions[name].items():
            snapped[[value not in allowed for value in values[parent]], column] = 0.5
    return snapped
