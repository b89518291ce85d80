"""Searches with the samplers of Optuna, an optional dependency.

The Optuna study exists only in memory: it is rebuilt by replaying all events of the search in order, with a sampler of
the same seed. To save time, it is kept between calls of `ask` as long as the events it has seen are the first of the
new ones. Ended trials are also exported to an Optuna journal, for its dashboard: `optuna-dashboard FILE`.

In a replay, a sampler may draw other points than the trials have: if it has no seed, or if a paused trial has got a new
result. A sampler object then still learns from these trials, by `_ReplayingSampler`. A named sampler gets them as
enqueued trials, on which the points of its stored searches depend.
"""

from __future__ import annotations

import copy
import importlib
import json
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import repeat
from pathlib import Path
from typing import Any, ClassVar

import numpy as np

from nnlo.errors import OptionsError
from nnlo.optimize.searchers.base import (
    Candidate,
    Observation,
    RandomStream,
    Searcher,
    first_untried,
    has_succeeded,
    limit_unfinished,
    trial_rng,
)
from nnlo.optimize.space import Categorical, Dimension, Integer, NumericRange, Space, Value
from nnlo.optimize.trial import Parameters, Status, Trial

#: The file that Optuna's dashboard reads.
JOURNAL = "optuna_journal.log"
#: By name, functions that make a sampler from the module optuna.samplers and a seed.
SAMPLERS: dict[str, Callable[[Any, int], Any]] = {
    "tpe": lambda samplers, seed: samplers.TPESampler(seed=seed, constant_liar=True),
    "cmaes": lambda samplers, seed: samplers.CmaEsSampler(seed=seed, warn_independent_sampling=False),
    "nsga2": lambda samplers, seed: samplers.NSGAIISampler(seed=seed),
}


@dataclass(frozen=True)
class GivenSampler:
    """A user's sampler object. It keeps its own seed. Raises OptionsError if it is not a sampler of Optuna."""

    sampler: object

    def __post_init__(self) -> None:
        if not isinstance(self.sampler, _import_optional("optuna").samplers.BaseSampler):
            raise OptionsError(
                f"optuna_sampler must be one of {', '.join(SAMPLERS)}, or an object such as "
                f"optuna.samplers.TPESampler(), not {self.sampler!r:.60}"
            )

    def __call__(self) -> Iterator[object]:
        """A sampler for each study of a search: first the object, and then copies of it as it was before any draw.

        A sampler keeps random state and caches of its study. One that cannot be copied serves all studies.
        """
        unused = _try_to_copy(self.sampler)
        yield self.sampler
        while True:
            yield _try_to_copy(unused)

    def __str__(self) -> str:
        """What the journal stores, and a resumed search compares."""
        return type(self.sampler).__name__


def _try_to_copy(sampler: object) -> object:
    """A deep copy, or the sampler itself if it holds something like a lock or an open file."""
    with suppress(Exception):
        return copy.deepcopy(sampler)
    return sampler


class OptunaSearcher(Searcher):
    """Tree-structured Parzen estimators ("tpe"), CMA-ES ("cmaes", with random categorical values) or NSGA-II ("nsga2").

    All have Optuna's default settings: NSGA-II has generations of 50, and TPE begins with 10 random trials. Failed
    trials are reported as such, and all samplers ignore them. Pruned and paused trials are reported as pruned, which
    TPE ranks behind the complete ones. A sampler that would ignore them gets a poor cost for them instead.

    Apart from that, and as long as trials run one at a time, the points are those of Optuna's own `study.optimize` with
    this seed. In a finite space, or with trials side by side, a random point takes the place of one that was tried.
    """

    settings: ClassVar[Mapping[str, str]] = {"optuna_sampler": "sampler"}
    asks_ahead = False

    def __init__(self, space: Space, seed: int, iterations: int, *, sampler: str | GivenSampler = "tpe") -> None:
        super().__init__(space, seed, iterations)
        if not isinstance(sampler, GivenSampler) and sampler not in SAMPLERS:
            raise OptionsError(f"--optuna-sampler: unknown sampler '{sampler}': choose one of {', '.join(SAMPLERS)}")
        self.sampler = sampler
        self._given: Any = sampler.sampler if isinstance(sampler, GivenSampler) else None
        self._optuna = _import_optional("optuna")
        if sampler == "cmaes":
            _import_optional("cmaes")
        self._optuna.logging.set_verbosity(self._optuna.logging.WARNING)
        if isinstance(sampler, GivenSampler):
            self._samplers = sampler()
        else:  # a new sampler for each study
            self._samplers = (SAMPLERS[sampler](self._optuna.samplers, seed % 2**32) for _ in repeat(None))
        self._study: _ReplayedStudy | None = None

    @property
    def trials(self) -> int:
        """With a GridSampler, at most the first points and then those of its grid, as in Optuna."""
        if not isinstance(self._given, self._optuna.samplers.GridSampler):
            return super().trials
        # Its `is_exhausted` answers only afterwards, but pruners and blocks need the number in advance.
        whole = len(self.first_points) + len(self._given._all_grids)
        return min(super().trials, whole) if self.is_length_given else self._limit_to_space(whole)

    def check_objectives(self, count: int) -> None:
        is_cmaes = self.sampler == "cmaes" or isinstance(self._given, self._optuna.samplers.CmaEsSampler)
        if is_cmaes and count > 1:
            raise OptionsError(f"--optuna-sampler cmaes takes one objective, not {count}: choose tpe or nsga2")

    def _complete(self, number: int, point: Parameters) -> Parameters:
        """The sampler chooses what the user has left out, when the trial begins."""
        return point

    def choose(self, number: int, ended: Sequence[Observation], running: Sequence[Candidate]) -> Parameters:
        return self.ask(number, ended, running)

    def ask(self, number: int, ended: Sequence[Observation], running: Sequence[Candidate]) -> Parameters:
        events = search_events(ended, running)
        if self._study is None or self._study.seen != events[: len(self._study.seen)]:
            self._study = _ReplayedStudy(self._optuna, self.space, next(self._samplers), len(self.modes))
        tried = [replace(trial, parameters=self._round_steps(trial.parameters)) for trial in (*ended, *running)]
        study = self._study
        for event in events[len(study.seen) :]:
            if isinstance(event, Observation):
                study.tell(event)
                continue
            if self._given is not None and not self._is_replacement(event, tried):
                study.redraw(event, self.first_points)
            else:
                study.draw(event.number, self.first_points)
            study.register(event)
        point = study.draw(number, self.first_points)
        is_parallel = bool(running) or any(trial.after < trial.number for trial in ended)
        if (is_parallel or self.space.size is not None) and number >= len(self.first_points):
            point = self._replace_if_tried(number, point, tried)
        study.register(Candidate(number, point, len(ended)))
        return point

    def _replace_if_tried(self, number: int, point: Parameters, tried: Sequence[Candidate]) -> Parameters:
        """The point or, if one of the trials has it, a random one. Their steps must be rounded."""
        rng = trial_rng(self.seed, RandomStream.OPTUNA, number)
        rounded = self._round_steps(point)
        untried = first_untried(self.space, rng, tried, [rounded])
        return point if untried is rounded else untried

    def _is_replacement(self, candidate: Candidate, tried: Sequence[Candidate]) -> bool:
        """Whether a trial has the random point of `_replace_if_tried`, and so not the point of the sampler."""
        rng = trial_rng(self.seed, RandomStream.OPTUNA, candidate.number)
        earlier = [trial for trial in tried if trial.number < candidate.number]
        return candidate.parameters == first_untried(self.space, rng, earlier)

    def _round_steps(self, point: Parameters) -> Parameters:
        """The point with 0.3 where Optuna, after three steps of 0.1, has 0.30000000000000004."""
        rounded = dict(point)
        for name, value in point.items():
            dimension = self.space.by_name[name]
            if isinstance(dimension, NumericRange) and dimension.step:
                rounded[name] = dimension.from_unit(dimension.to_unit(value))
        return rounded

    def journal(self, folder: Path) -> Callable[[Trial], None]:
        """Writes a journal for Optuna's dashboard."""
        return OptunaJournal(folder / JOURNAL, self.space, "search", self.modes).write


def _create_study(optuna: Any, sampler: Any, objectives: int) -> Any:
    """A study in memory that minimizes all objectives."""

    class Study(optuna.Study):  # type: ignore[misc]
        def stop(self) -> None:
            """GridSampler calls this after its last point. Optuna's own method raises an error outside `optimize`."""

    storage = optuna.storages.InMemoryStorage()
    name = optuna.create_study(storage=storage, directions=["minimize"] * objectives).study_name
    return Study(name, storage, sampler)


class _ReplayingSampler:
    """Lets a sampler draw for a trial, and answers with the values that the trial is known to have.

    The sampler thus advances, and notes on the trial what it needs later, as if it had chosen these values. It is not
    asked about an enqueued trial, which CMA-ES and NSGA-II therefore count in no generation.
    """

    def __init__(self, sampler: Any, params: Mapping[str, Value]) -> None:
        self._sampler = sampler
        self._params = params

    def __getattr__(self, name: str) -> Any:
        return getattr(self._sampler, name)

    def sample_relative(self, study: Any, trial: Any, search_space: Any) -> dict[str, Any]:
        drawn = self._sampler.sample_relative(study, trial, search_space)
        return {name: self._params.get(name, value) for name, value in drawn.items()}

    def sample_independent(self, study: Any, trial: Any, name: str, distribution: Any) -> Any:
        drawn = self._sampler.sample_independent(study, trial, name, distribution)
        return self._params.get(name, drawn)


class _ReplayedStudy:
    """An Optuna study that replays a search; `seen` lists the events that it has processed, in order."""

    def __init__(self, optuna: Any, space: Space, sampler: Any, objectives: int) -> None:
        self._states = optuna.trial.TrialState
        samplers = optuna.samplers
        self._ignores_pruned = isinstance(
            sampler, (samplers.CmaEsSampler, samplers.NSGAIISampler, samplers.NSGAIIISampler, samplers.GPSampler)
        )
        self._study = _create_study(optuna, sampler, objectives)
        # With one point left, GridSampler looks for the grid_id that an enqueued trial lacks. Its result is stored.
        self._harmless_errors = [KeyError] if isinstance(sampler, optuna.samplers.GridSampler) else []
        self._space = space
        self._trials: dict[int, Any] = {}
        self._complete: list[Observation] = []
        self.seen: list[Candidate] = []

    def draw(self, number: int, first_points: Sequence[Parameters]) -> Parameters:
        """The point that the sampler proposes for trial `number`, with the values that the user has given for it."""
        if number < len(first_points):
            self._study.enqueue_trial(_to_optuna_params(first_points[number]))
        return self._ask()

    def redraw(self, candidate: Candidate, first_points: Sequence[Parameters]) -> None:
        """Like `draw`, but the result is the candidate's point, whatever the sampler proposes this time."""
        sampler = self._study.sampler
        self._study.sampler = _ReplayingSampler(sampler, _to_optuna_params(candidate.parameters))
        try:
            self.draw(candidate.number, first_points)
        finally:
            self._study.sampler = sampler

    def _ask(self) -> Parameters:
        self._drawn = self._study.ask()
        point: dict[str, Value] = {}
        for name in self._space.conditions:
            if self._space.uses(name, point):
                point[name] = _suggest(self._drawn, self._space.by_name[name])
        return self._space.drop_unused(point)

    def register(self, candidate: Candidate) -> None:
        """Register the trial that follows a draw; if it has another point, the draw is reported as failed."""
        params = _to_optuna_params(candidate.parameters)
        if self._drawn.params != params:
            self._study.tell(self._drawn, state=self._states.FAIL)
            self._study.enqueue_trial(params)
            self._ask()
        self._trials[candidate.number] = self._drawn
        self.seen.append(candidate)

    def tell(self, observation: Observation) -> None:
        """Report the result of a registered trial."""
        trial = self._trials[observation.number]
        with suppress(*self._harmless_errors):
            if observation.is_unfinished and self._ignores_pruned and self._complete:
                self._study.tell(trial, self._estimate_costs(observation))  # so that the sampler avoids its point
            elif observation.is_unfinished:
                if observation.epochs and len(self._study.directions) == 1:  # Optuna takes no reports of several
                    trial.report(math.nan if observation.cost is None else observation.cost, observation.epochs)
                self._study.tell(trial, state=self._states.PRUNED)
            elif has_succeeded(observation):
                self._complete.append(observation)
                self._study.tell(trial, observation.costs)
            else:
                self._study.tell(trial, state=self._states.FAIL)
        self.seen.append(observation)

    def _estimate_costs(self, unfinished: Observation) -> Sequence[float] | None:
        """The costs of an unfinished trial: as `limit_unfinished` leaves them, or the worst ones if it has none.

        Only the trials before it count, since a study cannot change a result.
        """
        if has_succeeded(unfinished):
            return limit_unfinished([*self._complete, unfinished])[-1].costs
        worst: list[float] = np.max(np.array([trial.costs for trial in self._complete]), axis=0).tolist()
        return [math.nextafter(cost, math.inf) for cost in worst]


def search_events(ended: Sequence[Observation], running: Sequence[Candidate]) -> list[Candidate]:
    """The events of a search in order: a `Candidate` when a point was chosen, an `Observation` when its trial ended.

    Paused trials come last in `ended`, so a trial that ended after them may be listed at an index below its `after`;
    `max` puts its `Observation` after its `Candidate` nevertheless.
    """
    events = [
        ((trial.after, 0, trial.number), Candidate(trial.number, trial.parameters, trial.after))
        for trial in (*ended, *running)
    ]
    events += [((max(index, trial.after), 1, index), trial) for index, trial in enumerate(ended)]
    return [event for _, event in sorted(events, key=lambda event: event[0])]


def _to_optuna_value(value: Value) -> Value:
    """A value as Optuna takes it: a list or a dict is its JSON text."""
    return json.dumps(value) if isinstance(value, (list, dict)) else value


def _to_optuna_params(point: Parameters) -> dict[str, Value]:
    return {name: _to_optuna_value(value) for name, value in point.items()}


def _suggest(trial: Any, dimension: Dimension) -> Value:
    """The value that an Optuna trial suggests for a dimension."""
    if isinstance(dimension, Categorical):
        choices = [_to_optuna_value(value) for value in dimension.values]
        return dimension.values[choices.index(trial.suggest_categorical(dimension.name, choices))]
    assert isinstance(dimension, NumericRange)
    suggest = trial.suggest_int if isinstance(dimension, Integer) else trial.suggest_float
    value: Value = suggest(dimension.name, **_range_settings(dimension))
    return value


def _optuna_distribution(optuna: Any, dimension: Dimension) -> Any:
    """The Optuna distribution of a dimension."""
    if isinstance(dimension, Categorical):
        return optuna.distributions.CategoricalDistribution([_to_optuna_value(value) for value in dimension.values])
    assert isinstance(dimension, NumericRange)
    integer = isinstance(dimension, Integer)
    kind = optuna.distributions.IntDistribution if integer else optuna.distributions.FloatDistribution
    return kind(**_range_settings(dimension))


def _range_settings(dimension: NumericRange) -> dict[str, Any]:
    """low, high, log and perhaps step, which Optuna calls the same."""
    return {key: value for key, value in dimension.recorded().items() if key not in ("name", "type")}


def _import_optional(package: str) -> Any:
    """Import an optional dependency. Raises OptionsError if it is not installed."""
    try:
        return importlib.import_module(package)
    except ImportError:
        raise OptionsError(f"--hyper-opt optuna needs {package}: pip install {package}") from None


STATES = {Status.DONE: "COMPLETE", Status.PRUNED: "PRUNED", Status.FAILED: "FAIL"}


class OptunaJournal:
    """A file of JSON lines that grows as trials end.

    An existing file is deleted without being read; a resumed search writes its earlier trials again. Raises
    OptionsError if Optuna is not installed.
    """

    def __init__(self, path: Path, space: Space, study: str, modes: Sequence[str]) -> None:
        self._optuna = _import_optional("optuna")
        self._optuna.logging.set_verbosity(self._optuna.logging.WARNING)
        self._distributions = {one.name: _optuna_distribution(self._optuna, one) for one in space.dimensions}
        path.unlink(missing_ok=True)
        storages = self._optuna.storages
        self._study = self._optuna.create_study(
            storage=storages.JournalStorage(storages.journal.JournalFileBackend(str(path))),
            study_name=study,
            directions=["minimize" if mode == "min" else "maximize" for mode in modes],
        )

    def write(self, trial: Trial) -> None:
        """Add a trial that has ended. Optuna gives it a number of its own; ours becomes a user attribute."""
        attributes = {"number": trial.number, "block": trial.block, "seconds": trial.seconds, "reason": trial.reason}
        self._study.add_trial(
            self._optuna.trial.create_trial(
                state=self._optuna.trial.TrialState[STATES[trial.status]],
                values=list(trial.values) if trial.values and trial.status is not Status.FAILED else None,
                params=_to_optuna_params(trial.parameters),
                distributions={name: self._distributions[name] for name in trial.parameters},
                intermediate_values=dict(enumerate(trial.figures, start=1)),
                user_attrs={name: value for name, value in attributes.items() if value is not None},
            )
        )
