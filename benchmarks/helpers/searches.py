"""Searches for the minima of test functions: nnlo's on blocks of the virtual clock, others with one point at a time.

On the virtual clock, the time of an evaluation has a jitter of 20 %.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Generator, Sequence
from dataclasses import dataclass, field
from functools import partial
from importlib.metadata import version
from importlib.util import find_spec
from typing import Any

from skopt import Optimizer
from skopt.space import Real

from helpers.search_functions import Function
from nnlo.comm.base import Task, Transport
from nnlo.comm.costs import Costs
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import describe_error
from nnlo.optimize.arguments import POPULATION
from nnlo.optimize.dispatcher import SearchObserver
from nnlo.optimize.objective import FigureOfMerit
from nnlo.optimize.plan import run_search
from nnlo.optimize.protocol import TrialAssignment, TrialOutcome
from nnlo.optimize.pruners import pruner_of
from nnlo.optimize.search import Limits, Search
from nnlo.optimize.searchers import SEARCHERS, Candidate, Observation, Searcher
from nnlo.optimize.space import Space
from nnlo.optimize.training.block import DispatcherLink, TrialTrainer, WeightsSerializer
from nnlo.optimize.trial import BusyInterval, Parameters, Status
from nnlo.topology import Blocks
from nnlo.training.signals import SignalCatcher

OURS = ("bayesian", "random", "genetic", *(["optuna"] if find_spec("optuna") else []))
MICROSECOND = 1e-6
BLOCK_SIZE = 2


@dataclass
class Found:
    """The result of a search.

    values: of the evaluations, in the order in which they ended. ended: when each of them did. asks: the core time in
    seconds for choosing each point. idle: the share of their time for which blocks were idle until the last trial
    began.
    """

    values: list[float] = field(default_factory=list)
    ended: list[float] = field(default_factory=list)
    asks: list[float] = field(default_factory=list)
    idle: float | None = None


def figures(function: Function, found: Found) -> dict[str, Any]:
    """The results of a search as JSON can represent them."""
    gaps = [function.gap(value) for value in found.values]
    count = function.evaluations(found.values)
    seconds = None if count is None else found.ended[count - 1]
    return {"evaluations": count, "seconds": seconds, "gaps": gaps, "asks": found.asks, "idle": found.idle}


# nnlo's searchers, on blocks.


class Evaluation(TrialTrainer):
    """Trains trials of one epoch, whose figure of merit is the value of the function at their point."""

    def __init__(self, function: Function) -> None:
        self._function = function

    async def train(
        self, group: Transport, work: TrialAssignment, talk: DispatcherLink | None
    ) -> tuple[TrialOutcome | None, WeightsSerializer | None]:
        if talk is None:
            return None, None
        value = await group.compute(partial(self._function, work.parameters.values()), 1)
        await talk.report_epoch(1, value)
        return TrialOutcome(Status.DONE), None


class TimedSearcher(Searcher):
    """Wraps a searcher, and measures the core time in seconds for choosing each point."""

    def __init__(self, inner: Searcher) -> None:
        super().__init__(inner.space, inner.seed, inner.iterations)
        self._inner, self.asks = inner, list[float]()
        self.asks_ahead = inner.asks_ahead

    @property
    def trials(self) -> int:
        return self._inner.trials

    def ask(self, number: int, ended: Sequence[Observation], running: Sequence[Candidate]) -> Parameters:
        began = time.process_time()
        point = self._inner.ask(number, ended, running)
        self.asks.append(time.process_time() - began)
        return point


def make_searcher(name: str, space: Space, seed: int, trials: int) -> Searcher:
    return SEARCHERS[name](space, seed, math.ceil(trials / POPULATION) if name == "genetic" else trials)


def offload_timed(transport: Transport, work: Callable[[], Any], name: str) -> Task[Any]:
    """Background work that reports each microsecond of its core time to the virtual clock as one sample."""

    def steps() -> Generator[int, None, Any]:
        began = time.process_time()
        result = work()
        yield round((time.process_time() - began) / MICROSECOND)
        return result

    return transport.offload_steps(steps(), name)


def on_blocks(
    name: str, blocks: int, function: Function, seed: int, budget: int, trial_seconds: float | None = None
) -> Found:
    """Search until the minimum is reached, or for `budget` evaluations of a second each; choices take no time.

    With `trial_seconds`, the whole budget is spent on evaluations of that length, and choices take their measured time.
    """
    searcher = TimedSearcher(make_searcher(name, function.space, seed, budget))
    limits = Limits(target=None if trial_seconds else function.target)
    costs = Costs(compute=trial_seconds or 1.0, jitter=0.2, offload=MICROSECOND)

    def make(clock: Callable[[], float]) -> tuple[Search, SearchObserver]:
        pruner, figure = pruner_of("none", 1, searcher.trials), FigureOfMerit.of("val_loss")
        return Search(searcher, pruner, figure, clock, limits=limits), SearchObserver()

    world = VirtualWorld(1 + BLOCK_SIZE * blocks, costs=costs, seed=seed)
    plan, trainer = Blocks.of(world.size, BLOCK_SIZE), Evaluation(function)

    async def run(transport: Any) -> Search | None:
        if trial_seconds:
            transport.offload = partial(offload_timed, transport)
        return await run_search(transport, plan, make, trainer, SignalCatcher())

    search = world.run(run)
    assert search is not None
    trials = [search.trials[number] for number in search.ended]
    values, ended = [one.figure for one in trials], [one.ended for one in search.stretches]
    return Found([one for one in values if one is not None], ended, searcher.asks, idle(search.stretches, blocks))


def idle(stretches: Sequence[BusyInterval], blocks: int) -> float:
    """The share of their time for which blocks were idle until the last trial began."""
    until = max(one.began for one in stretches)
    worked = sum(min(one.ended, until) - one.began for one in stretches)
    return 1.0 - worked / (blocks * until) if until else 0.0


# Other programs, alone.


def by_skopt(function: Function, seed: int, budget: int) -> Found:
    """Like `skopt.gp_minimize` with its defaults: 10 random points, then gp_hedge."""
    optimizer = Optimizer([Real(*ends) for ends in function.ranges], random_state=seed)
    return alone(function, budget, optimizer.ask, optimizer.tell)


def find_skopt_failure() -> str | None:
    """Why scikit-optimize's own optimizer cannot run, as with scikit-learn 1.10; None if it can."""
    try:
        Optimizer([Real(0.0, 1.0)], n_initial_points=2, acq_optimizer="sampling").run(sum, 3)
    except Exception as error:
        return f"scikit-optimize cannot run with scikit-learn {version('scikit-learn')} ({describe_error(error)})"
    return None


def by_optuna(function: Function, seed: int, budget: int) -> Found:
    """Optuna's TPE with its defaults: 10 random points first."""
    import optuna

    optuna.logging.set_verbosity(optuna.logging.WARNING)
    study = optuna.create_study(sampler=optuna.samplers.TPESampler(seed=seed))
    ranges = {str(number): optuna.distributions.FloatDistribution(*ends) for number, ends in enumerate(function.ranges)}
    trials: list[Any] = []

    def ask() -> list[float]:
        trials.append(study.ask(ranges))
        return [*trials[-1].params.values()]

    return alone(function, budget, ask, lambda point, value: study.tell(trials[-1], value))


def alone(function: Function, budget: int, ask: Callable[[], Any], tell: Callable[[Any, float], object]) -> Found:
    """Evaluate one point after another, for a second each, until the minimum is reached."""
    found = Found()
    while len(found.values) < budget and min(found.values, default=math.inf) > function.target:
        began = time.process_time()
        point = ask()
        value = function(point)
        tell(point, value)
        found.asks.append(time.process_time() - began)
        found.values.append(value)
        found.ended.append(float(len(found.values)))
    return found


ALONE = {"skopt": by_skopt, **({"optuna": by_optuna} if find_spec("optuna") else {})}
