"""Bayesian search: a Gaussian process predicts the cost of untried points, and the most promising one is tried next.

The kernel and the acquisition function, expected improvement, are those of scikit-optimize. Running trials are treated
as if they had ended with the predicted cost (the kriging believer of Ginsbourger et al. 2010), so that other blocks try
different regions. With many blocks, scikit-optimize's default, the best cost so far, needs more trials.

Several objectives are scaled to [0, 1] and combined with new random weights for each choice (ParEGO, Knowles 2006).

For the process, a point lies in the middle of each dimension that it does not use.

The length scales have a log-normal prior. A failed trial counts with the worst value so far. With several objectives,
each has its own Gaussian process, and a fifth of the points aim at a single objective.

In a long search, `bayesian` uses only some of the results, so that choosing a point stays fast. It fits the kernel to
at most 128 random results. It conditions the process on at most 300 results (the best 100, the latest 100 and random
others) and on the latest 300 running trials.

The initial points, which are chosen without the process, come from a Sobol sequence.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from operator import attrgetter
from typing import Any

import numpy as np

from nnlo.errors import OptionsError
from nnlo.optimize.pareto import pareto_front
from nnlo.optimize.searchers.base import (
    SAME,
    Candidate,
    Observation,
    RandomStream,
    Searcher,
    first_untried,
    has_succeeded,
    measure_distances,
    trial_rng,
)
from nnlo.optimize.searchers.surrogate import Array, Surrogate, draw_weights, fit_kernel, scalarize
from nnlo.optimize.space import Space, UnitPoint
from nnlo.optimize.trial import Parameters

#: The number of initial trials whose points fill the space evenly; at most half of all trials.
INITIAL_POINTS = 10

#: The most dimensions of scikit-optimize's Sobol sequence; a Gaussian process is of little use long before that.
MAX_DIMENSIONS = 40

#: How far costs may exceed the median, as a multiple of the distance between the median and the lowest cost, or
#: of a hundredth of the median if that is more.
FENCE = 3.0

#: The most results that the kernel is fitted to.
MAX_FITTED = 128

#: The kernel is fitted anew when one of so many leading bits of the number of results changes: every 6 to 12 %.
REFIT_BITS = 4

#: The most results, and the most running trials, that the process is conditioned on.
MAX_RESULTS = 300
MAX_RUNNING = 300
_RANDOM_CANDIDATES = 1000

#: In each generation, the best candidates so far are the parents.
_PARENTS = 10
_CHILDREN = 120

#: For each generation, the standard deviation of a mutation.
_SPREADS = np.geomspace(0.4, 0.004, 12)

#: Two points with the same choices are neighbours if no number differs by more than this share of its range.
_NEAR = 0.02


class BayesianSearcher(Searcher):
    """Fills the space evenly at first, then chooses each point by a process over a bounded number of results.

    A failed trial counts as if it had the highest cost so far; the costs of trials that diverged are clipped. While
    all have failed, the search continues to fill the space.
    """

    def __init__(self, space: Space, seed: int, iterations: int) -> None:
        super().__init__(space, seed, iterations)
        if len(space.names) > MAX_DIMENSIONS:
            count = len(space.names)
            raise OptionsError(f"--hyper-opt bayesian searches at most {MAX_DIMENSIONS} parameters, not {count}")
        self.initial_points = min(INITIAL_POINTS, max(1, iterations // 2))
        self._design: list[list[float]] = []
        self._kernels: list[Any] = []
        self._fitted_to = b""

    def ask(self, number: int, ended: Sequence[Observation], running: Sequence[Candidate]) -> Parameters:
        rng = trial_rng(self.seed, RandomStream.BAYESIAN, number)
        if number < self.initial_points or not any(map(has_succeeded, ended)):
            units: Iterable[UnitPoint] = [self.initial_point(number)]
        else:
            with _quietly_on_one_thread():
                units = self._maximize_improvement(rng, sorted(ended, key=attrgetter("number")), running)
        return first_untried(self.space, rng, [*ended, *running], map(self.space.from_unit, units))

    def initial_point(self, number: int) -> UnitPoint:
        """Point `number` of a Sobol sequence, randomly shifted modulo 1 (Cranley and Patterson 1976)."""
        from skopt.sampler import Sobol  # the import takes seconds
        from skopt.space import Real

        seed = int(trial_rng(self.seed, RandomStream.DESIGN, 0).integers(2**32))
        if number >= len(self._design):
            cube = [Real(0.0, 1.0) for _ in self.space.names]
            self._design = Sobol().generate(cube, 2 ** number.bit_length(), random_state=seed)
        return np.array(self._design[number])

    def _maximize_improvement(
        self, rng: np.random.Generator, ended: Sequence[Observation], running: Sequence[Candidate]
    ) -> Array:
        """Points of the unit cube by falling expected improvement, repeats last. `ended` is sorted by number."""
        costs = _scale(clipped_costs(ended))
        weights = draw_weights(costs, rng)
        ranking = np.argsort(scalarize(costs, weights), kind="stable").tolist()
        chosen = _select_results(ranking, rng)
        units = self._to_units([ended[index] for index in chosen])
        pending = self._to_units(running[-MAX_RUNNING:])
        surrogate = Surrogate(self.space, self._fit_kernels(ended), units, costs[:, chosen], pending, weights)
        candidates = rank_candidates(self.space, surrogate.expected_improvement, units[:_PARENTS], rng)
        return _defer_repeats(self.space, surrogate, np.asarray(candidates), np.array([*units, *pending]))

    def _fit_kernels(self, ended: Sequence[Observation]) -> list[Any]:
        """The kernel of each objective, which is kept for as long as the sample that it is fitted to stays the same."""
        sample = _stable_sample(ended, trial_rng(self.seed, RandomStream.KERNEL, 0))
        units = self._to_units(sample)
        costs = _scale(clipped_costs(sample))
        data = units.tobytes() + costs.tobytes()
        if data != self._fitted_to:
            self._kernels = [fit_kernel(self.space, units, row) for row in costs]
            self._fitted_to = data
        return self._kernels

    def _to_units(self, trials: Sequence[Candidate]) -> Array:
        return np.array([self.space.to_unit(trial.parameters) for trial in trials])


@contextmanager
def _quietly_on_one_thread() -> Iterator[None]:
    """Limits BLAS to one thread: that is faster for matrices this small, and leaves the other cores to the blocks.

    Warnings about length scales at their bounds and variances of 0 are ignored, as by scikit-optimize's optimizer.
    """
    import skopt  # noqa: F401 - loads SciPy's own BLAS, which can only be limited then
    from threadpoolctl import threadpool_limits

    with threadpool_limits(1, "blas"), warnings.catch_warnings():
        warnings.filterwarnings("ignore", module="sklearn|skopt")
        yield


def _stable_sample(ended: Sequence[Observation], rng: np.random.Generator) -> list[Observation]:
    """At most MAX_FITTED random results, including the first success, which rarely change as the search goes on.

    Lots are drawn by the trials' numbers, so a trial that ends late, pauses or continues displaces at most one other.
    """
    step = 2 ** max(0, len(ended).bit_length() - REFIT_BITS)
    success = next(filter(has_succeeded, ended))
    others = [trial for trial in ended[: len(ended) // step * step] if trial is not success]
    lots = rng.random(ended[-1].number + 1).tolist()
    others.sort(key=lambda trial: lots[trial.number])
    return [success, *others[: MAX_FITTED - 1]]


def _select_results(ranking: Sequence[int], rng: np.random.Generator) -> list[int]:
    """At most MAX_RESULTS of the indices in `ranking`: a third are the best, a third the latest, the others random.

    The latest results keep the search from returning to a region that has just disappointed.
    """
    third = MAX_RESULTS // 3
    latest = range(len(ranking))[-third:]
    distinct = dict.fromkeys([*ranking[:third], *latest, *rng.permutation(len(ranking)).tolist()])
    return list(distinct)[:MAX_RESULTS]


def clipped_costs(ended: Sequence[Observation]) -> Array:
    """The costs (objectives, trials) that the processes are fitted to; failed trials have the highest ones.

    Outliers are clipped: next to the 1e10 of a trial that diverged, all others would look the same. A cost that is
    usual on the Pareto front is no outlier, even if most trials crowd at the front's other end.
    """
    succeeded = [index for index, trial in enumerate(ended) if has_succeeded(trial)]
    finite = np.array([ended[index].costs for index in succeeded], dtype=np.float64)
    front = np.unique(finite[pareto_front(finite)], axis=0)
    middle = np.maximum(np.median(finite, axis=0), np.quantile(front, 0.5, axis=0, method="lower"))
    spread = np.maximum(middle - finite.min(axis=0), np.abs(middle) / 100)
    fence = np.where(spread > 0, middle + FENCE * spread, np.inf)
    costs = np.tile(finite.max(axis=0), (len(ended), 1))
    costs[succeeded] = finite
    clipped: Array = np.minimum(costs, fence).T
    return clipped


def _scale(costs: Array) -> Array:
    """Each row, scaled to [0, 1]."""
    spans = np.ptp(costs, axis=1, keepdims=True)
    scaled: Array = (costs - costs.min(axis=1, keepdims=True)) / np.where(spans > 0, spans, 1.0)
    return scaled


def rank_candidates(space: Space, score: Callable[[Array], Array], starts: Array, rng: np.random.Generator) -> Array:
    """Maximise the acquisition function `score`, and return points of the unit cube, the best point first.

    An evolution strategy runs twice: from random points, and from `starts`. It scores only real points of the space.
    A gradient method would find improvement between two whole numbers, or in a parameter that the point does not use.
    """
    anywhere = rng.random((_RANDOM_CANDIDATES, len(space.names)))
    units, scores = zip(*(_evolve(space, score, first, rng) for first in (anywhere, starts)), strict=True)
    return np.vstack(units)[np.argsort(-np.hstack(scores), kind="stable")]


def _defer_repeats(space: Space, surrogate: Surrogate, candidates: Array, tried: Array) -> Array:
    """Move the candidates that nearly repeat a tried point to the end, the closest candidate last.

    With noisy costs, the expected improvement can stay highest at the best point, above all at the end of a range.
    A neighbour of tried points is worth a trial only if its predicted cost is below theirs, as near a minimum.
    """
    points = snap(space, candidates)
    distances = measure_distances(space, points, tried)
    nearest = distances.min(axis=1)
    costs, _ = surrogate.predict(np.vstack([points, tried]))
    costs_to_beat = np.where(distances <= _NEAR, costs[len(points) :], np.inf).min(axis=1)
    is_new = (nearest > SAME) & (costs[: len(points)] < costs_to_beat)
    return candidates[np.argsort(np.where(is_new, -np.inf, -nearest), kind="stable")]


def _evolve(
    space: Space, score: Callable[[Array], Array], units: Array, rng: np.random.Generator
) -> tuple[Array, Array]:
    """The points `units` and all their descendants, and their scores."""
    scores = score(snap(space, units))
    for spread in _SPREADS:
        _, distinct = np.unique(-scores, return_index=True)
        mothers, fathers = rng.choice(units[distinct[:_PARENTS]], (2, _CHILDREN))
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
