"""Searches with the samplers of Optuna, an optional dependency.

The Optuna study exists only in memory: it is rebuilt by replaying all events of the search in order, with a sampler of
the same seed. To save time, it is kept between calls of `ask` as long as the events it has seen are the first of the
new ones. Ended trials are also exported to an Optuna journal, for its dashboard: `optuna-dashboard FILE`.
"""

from __future__ import annotations

import importlib
import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, ClassVar

from nnlo.errors import OptionsError
from nnlo.optimize.searchers.base import Candidate, Observation, Searcher
from nnlo.optimize.searchers.draws import RandomStream, first_untried, has_succeeded, trial_rng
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
    """A user's sampler object, in the form of the functions in SAMPLERS. It keeps its own seed.

    Raises:
        OptionsError: If the object is not a sampler of Optuna.
    """

    sampler: object

    def __post_init__(self) -> None:
        if not isinstance(self.sampler, _import_optional("optuna").samplers.BaseSampler):
            raise OptionsError(
                f"optuna_sampler must be one of {', '.join(SAMPLERS)}, or an object such as "
                f"optuna.samplers.TPESampler(), not {self.sampler!r:.60}"
            )

    def __call__(self, samplers: Any, seed: int) -> object:
        return self.sampler

    def __str__(self) -> str:
        """What the journal stores, and a resumed search compares."""
        return type(self.sampler).__name__


class OptunaSearcher(Searcher):
    """Tree-structured Parzen estimators ("tpe"), CMA-ES ("cmaes", with random categorical values) or NSGA-II ("nsga2").

    All have Optuna's default settings: NSGA-II has generations of 50, and TPE begins with 10 random trials. Failed
    trials are reported as such, and all samplers ignore them.

    As long as trials run one at a time, the points are those of Optuna's own `study.optimize` with this seed. In a
    finite space, or with trials side by side, a random point takes the place of one that was tried.
    """

    settings: ClassVar[Mapping[str, str]] = {"optuna_sampler": "sampler"}
    asks_ahead = False

    def __init__(self, space: Space, seed: int, iterations: int, *, sampler: str | GivenSampler = "tpe") -> None:
        super().__init__(space, seed, iterations)
        if not isinstance(sampler, GivenSampler) and sampler not in SAMPLERS:
            raise OptionsError(f"--optuna-sampler: unknown sampler '{sampler}': choose one of {', '.join(SAMPLERS)}")
        self.sampler = sampler
        self._optuna = _import_optional("optuna")
        if sampler == "cmaes":
            _import_optional("cmaes")
        self._optuna.logging.set_verbosity(self._optuna.logging.WARNING)
        self._study: _ReplayedStudy | None = None

    def check_objectives(self, count: int) -> None:
        given = self.sampler.sampler if isinstance(self.sampler, GivenSampler) else None
        is_cmaes = self.sampler == "cmaes" or isinstance(given, self._optuna.samplers.CmaEsSampler)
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
            self._study = self._new_study()
        self._study.replay(events, self.first_points)
        point = self._study.draw(number, self.first_points)
        is_parallel = bool(running) or any(trial.after < trial.number for trial in ended)
        if (is_parallel or self.space.size is not None) and number >= len(self.first_points):
            point = self._replace_if_tried(number, point, [*ended, *running])
        self._study.register(Candidate(number, point, len(ended)))
        return point

    def _replace_if_tried(self, number: int, point: Parameters, trials: Sequence[Candidate]) -> Parameters:
        """The point or, if one of the trials has it, a random one."""
        rng = trial_rng(self.seed, RandomStream.OPTUNA, number)
        tried = [replace(trial, parameters=self._round_steps(trial.parameters)) for trial in trials]
        rounded = self._round_steps(point)
        untried = first_untried(self.space, rng, tried, [rounded])
        return point if untried is rounded else untried

    def _round_steps(self, point: Parameters) -> Parameters:
        """The point with 0.3 where Optuna, after three steps of 0.1, has 0.30000000000000004."""
        rounded = dict(point)
        for name, value in point.items():
            dimension = self.space.by_name[name]
            if isinstance(dimension, NumericRange) and dimension.step:
                rounded[name] = dimension.from_unit(dimension.to_unit(value))
        return rounded

    def journal(self, folder: Path, less_is_better: bool) -> Callable[[Trial], None]:
        """Writes a journal for Optuna's dashboard."""
        return OptunaJournal(folder / JOURNAL, self.space, "search", less_is_better, self.modes[1:]).write

    def _new_study(self) -> _ReplayedStudy:
        """A study that has seen no events."""
        make_sampler = SAMPLERS[self.sampler] if isinstance(self.sampler, str) else self.sampler
        sampler = make_sampler(self._optuna.samplers, self.seed % 2**32)
        return _ReplayedStudy(self._optuna, self.space, sampler, len(self.modes))


def _create_study(optuna: Any, sampler: Any, objectives: int) -> Any:
    """A study in memory that minimizes all objectives."""

    class Study(optuna.Study):  # type: ignore[misc]
        def stop(self) -> None:
            """GridSampler calls this after its last point. Optuna's own method raises an error outside `optimize`."""

    storage = optuna.storages.InMemoryStorage()
    name = optuna.create_study(storage=storage, directions=["minimize"] * objectives).study_name
    return Study(name, storage, sampler)


class _ReplayedStudy:
    """An Optuna study that replays a search; `seen` lists the events that it has processed, in order."""

    def __init__(self, optuna: Any, space: Space, sampler: Any, objectives: int) -> None:
        self._fail_state = optuna.trial.TrialState.FAIL
        self._study = _create_study(optuna, sampler, objectives)
        self._space = space
        self._trials: dict[int, Any] = {}
        self.seen: list[Candidate] = []

    def replay(self, events: Sequence[Candidate], first_points: Sequence[Parameters]) -> None:
        """Process the events that are new since the last call."""
        for event in events[len(self.seen) :]:
            if isinstance(event, Observation):
                self._tell(event)
            else:
                self.draw(event.number, first_points)
                self.register(event)

    def draw(self, number: int, first_points: Sequence[Parameters]) -> Parameters:
        """The point that the sampler proposes for trial `number`, with the values that the user has given for it."""
        if number < len(first_points):
            self._study.enqueue_trial(_to_optuna_params(first_points[number]))
        return self._ask()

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
            self._study.tell(self._drawn, state=self._fail_state)
            self._study.enqueue_trial(params)
            self._ask()
        self._trials[candidate.number] = self._drawn
        self.seen.append(candidate)

    def _tell(self, observation: Observation) -> None:
        trial = self._trials[observation.number]
        if has_succeeded(observation):
            self._study.tell(trial, observation.costs)
        else:
            self._study.tell(trial, state=self._fail_state)
        self.seen.append(observation)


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

    def __init__(
        self, path: Path, space: Space, study: str, less_is_better: bool, other_modes: Sequence[str] = ()
    ) -> None:
        self._optuna = _import_optional("optuna")
        self._optuna.logging.set_verbosity(self._optuna.logging.WARNING)
        self._distributions = {
            dimension.name: _optuna_distribution(self._optuna, dimension) for dimension in space.dimensions
        }
        path.unlink(missing_ok=True)
        minimizes = [less_is_better, *(mode == "min" for mode in other_modes)]
        storages = self._optuna.storages
        self._study = self._optuna.create_study(
            storage=storages.JournalStorage(storages.journal.JournalFileBackend(str(path))),
            study_name=study,
            directions=["minimize" if less else "maximize" for less in minimizes],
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
