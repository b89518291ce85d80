"""Searches with the samplers of Optuna, an optional dependency.

The Optuna study exists only in memory: it is rebuilt by replaying all events of the search in order, with a sampler of
the same seed. To save time, it is kept between calls of `ask` as long as the events it has seen are the first of the
new ones.

Writes the trials of a search to an Optuna journal, for its dashboard: `optuna-dashboard FILE`.
"""

from __future__ import annotations

import importlib
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, ClassVar

from nnlo.errors import OptionsError
from nnlo.optimize.searchers.base import Asked, Searcher, Told
from nnlo.optimize.searchers.draws import Purpose, generator, succeeded, unlike
from nnlo.optimize.space import Categorical, Dimension, Integer, Range, Space
from nnlo.optimize.trial import Parameters, Status, Trial

#: The file that Optuna's dashboard reads.
JOURNAL = "optuna_journal.log"
#: By name, functions that make a sampler from the module optuna.samplers and a seed.
SAMPLERS: dict[str, Callable[[Any, int], Any]] = {
    "tpe": lambda samplers, seed: samplers.TPESampler(seed=seed, constant_liar=True),
    "cmaes": lambda samplers, seed: samplers.CmaEsSampler(seed=seed, warn_independent_sampling=False),
    "nsga2": lambda samplers, seed: samplers.NSGAIISampler(seed=seed),
}


class Optuna(Searcher):
    """Tree-structured Parzen estimators ("tpe"), CMA-ES ("cmaes", with random categorical values) or NSGA-II ("nsga2").

    All have Optuna's default settings: NSGA-II has generations of 50, and TPE begins with 10 random trials. Failed
    trials are reported as such, and all samplers ignore them.
    """

    settings: ClassVar[Mapping[str, str]] = {"optuna_sampler": "sampler"}

    def __init__(self, space: Space, seed: int, iterations: int, *, sampler: str = "tpe") -> None:
        super().__init__(space, seed, iterations)
        if sampler not in SAMPLERS:
            raise OptionsError(f"--optuna-sampler: unknown sampler '{sampler}': choose one of {', '.join(SAMPLERS)}")
        self.sampler = sampler
        self._optuna = extra("optuna")
        if sampler == "cmaes":
            extra("cmaes")
        self._optuna.logging.set_verbosity(self._optuna.logging.WARNING)
        self._study = self._begun()

    def ask(self, number: int, ended: Sequence[Told], running: Sequence[Asked]) -> Parameters:
        events = history(ended, running)
        if self._study.seen != events[: len(self._study.seen)]:
            self._study = self._begun()
        self._study.follow(events)
        rng = generator(self.seed, Purpose.OPTUNA, number)
        point = unlike(self.space, rng, [*ended, *running], [self._study.draw()])
        self._study.take(Asked(number, point, len(ended)))
        return point

    def journal(self, folder: Path, less_is_better: bool) -> Callable[[Trial], None]:
        """Writes a journal for Optuna's dashboard."""

        return OptunaJournal(folder / JOURNAL, self.space, "search", less_is_better).write

    def _begun(self) -> Study:
        """A study that has seen no events."""
        seed = int(generator(self.seed, Purpose.SAMPLER, 0).integers(2**32))
        return Study(self._optuna, self.space, SAMPLERS[self.sampler](self._optuna.samplers, seed))


class Study:
    """An Optuna study that replays a search; `seen` lists the events that it has processed, in order."""

    def __init__(self, optuna: Any, space: Space, sampler: Any) -> None:
        self._failed = optuna.trial.TrialState.FAIL
        self._study = optuna.create_study(sampler=sampler)
        self._distributions = {one.name: distribution(optuna, one) for one in space.dimensions}
        self._trials: dict[int, Any] = {}
        self.seen: list[Asked] = []

    def follow(self, events: Sequence[Asked]) -> None:
        """Process the events that are new since the last call."""
        for event in events[len(self.seen) :]:
            if isinstance(event, Told):
                self._tell(event)
            else:
                self.draw()
                self.take(event)

    def draw(self) -> Parameters:
        """The point that the sampler proposes next."""
        self._drawn = self._study.ask(self._distributions)
        return dict(self._drawn.params)

    def take(self, asked: Asked) -> None:
        """Register the trial that follows a draw; if it has another point, the draw is reported as failed."""
        if self._drawn.params != asked.parameters:
            self._study.tell(self._drawn, state=self._failed)
            self._study.enqueue_trial(dict(asked.parameters))
            self.draw()
        self._trials[asked.number] = self._drawn
        self.seen.append(asked)

    def _tell(self, told: Told) -> None:
        failed = not succeeded([told])
        self._study.tell(self._trials[told.number], None if failed else told.cost, self._failed if failed else None)
        self.seen.append(told)


def history(ended: Sequence[Told], running: Sequence[Asked]) -> list[Asked]:
    """The events of a search in order: each trial as `Asked` when its point was chosen, and as `Told` when it ended.

    Resting trials come last in `ended`, so a trial that ended after them may be listed at a place below its `after`;
    `max` puts its `Told` after its `Asked` nevertheless.
    """
    events = [((one.after, 0, one.number), Asked(one.number, one.parameters, one.after)) for one in (*ended, *running)]
    events += [((max(place, one.after), 1, place), one) for place, one in enumerate(ended)]
    return [event for _, event in sorted(events, key=lambda event: event[0])]


def distribution(optuna: Any, dimension: Dimension) -> Any:
    """The Optuna distribution of a dimension."""
    if isinstance(dimension, Categorical):
        return optuna.distributions.CategoricalDistribution(dimension.choices)
    assert isinstance(dimension, Range)
    integer = isinstance(dimension, Integer)
    kind = optuna.distributions.IntDistribution if integer else optuna.distributions.FloatDistribution
    return kind(dimension.low, dimension.high, log=dimension.log)


def extra(package: str) -> Any:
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

    def __init__(self, path: Path, space: Space, study: str, less_is_better: bool) -> None:
        self._optuna = extra("optuna")
        self._optuna.logging.set_verbosity(self._optuna.logging.WARNING)
        self._distributions = {one.name: distribution(self._optuna, one) for one in space.dimensions}
        path.unlink(missing_ok=True)
        storages = self._optuna.storages
        self._study = self._optuna.create_study(
            storage=storages.JournalStorage(storages.journal.JournalFileBackend(str(path))),
            study_name=study,
            direction="minimize" if less_is_better else "maximize",
        )

    def write(self, trial: Trial) -> None:
        """Add a trial that has ended. Optuna gives it a number of its own; ours becomes a user attribute."""
        told = {"number": trial.number, "block": trial.block, "seconds": trial.seconds, "reason": trial.reason}
        self._study.add_trial(
            self._optuna.trial.create_trial(
                state=self._optuna.trial.TrialState[STATES[trial.status]],
                value=trial.figure,
                params=dict(trial.parameters),
                distributions=self._distributions,
                intermediate_values=dict(enumerate(trial.figures, start=1)),
                user_attrs={name: value for name, value in told.items() if value is not None},
            )
        )
