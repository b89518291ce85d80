"""The options of a search."""

from __future__ import annotations

import math
from collections.abc import Collection
from dataclasses import dataclass
from pathlib import Path

from nnlo.errors import OptionsError
from nnlo.optimize.objective import BEST, DEFAULT_OBJECTIVE, LAST
from nnlo.optimize.pruners import PRUNERS, check_folds
from nnlo.optimize.search import MAX_FAILURES, Limits
from nnlo.optimize.searchers import SEARCHERS, Searcher
from nnlo.optimize.searchers.base import DEFAULT_ITERATIONS, create_searcher
from nnlo.optimize.searchers.optuna import GivenSampler
from nnlo.optimize.space import Space
from nnlo.optimize.space_file import read_points
from nnlo.options import Options, flag_of, option
from nnlo.topology.blocks import DEFAULT_SIZE
from nnlo.training.config.checkpoint import parse_duration

POPULATION = 10
GRID_POINTS = 5
SAMPLERS = ("tpe", "cmaes", "nsga2")
FOLD_UNITS = ("samples", "files", "stratified")


@dataclass(frozen=True, kw_only=True)
class SearchArguments(Options):
    """Search"""

    block_size: int = option(
        DEFAULT_SIZE,
        help="ranks that train each trial: 1 is the fastest for many trials; a larger block has a master and its "
        "workers, or with --split-batches only workers. Rank 0 trains nothing, and the others must form equal blocks, "
        "except with --split-batches. Without this option, the size is 1 where pairs do not fit",
        metavar="N",
        at_least=1,
    )
    num_iterations: int | None = option(
        None,
        help=f"trials; with --hyper-opt genetic, generations (default {DEFAULT_ITERATIONS}, or the whole of a grid)",
        metavar="N",
        at_least=1,
    )
    hyper_opt: str = option("bayesian", help="how the points to try are chosen", choices=lambda: SEARCHERS)
    search_space: Path | None = option(
        None,
        help="YAML or JSON file with the range of each hyperparameter, by name: parameters of get_model() and options "
        "of training such as lr (default the model's get_model.parameter_range)",
        metavar="FILE.yaml",
    )
    points_to_evaluate: object = option(
        None,
        help="points to try first, which may leave out parameters: 'lr=0.01,width=64;lr=0.1', or a list of them in "
        "JSON or in a YAML file",
        metavar="POINTS",
    )
    figure_of_merit: str = option(
        DEFAULT_OBJECTIVE,
        help="the metric of the history to optimize, and whether less or more of it is better; a model can "
        "have a default of its own",
        metavar="METRIC[,min|max]",
    )
    objectives: tuple[str, ...] = option(
        (),
        help="several metrics in place of --figure-of-merit, such as val_acc,max parameters,min; parameters is the "
        "size of the model, seconds the time of its training, and get_model.costs may offer more. The search keeps "
        "the Pareto front",
        metavar="METRIC[,min|max]",
        several=True,
    )
    rank_by: str | None = option(
        None,
        help="the epoch whose metric and weights are a trial's result (default best with early stopping, otherwise "
        "last, which is the restored epoch if a Keras callback has restore_best_weights)",
        choices=lambda: (BEST, LAST),
        metavar="EPOCH",
    )
    n_fold: int = option(
        1,
        help="cross-validate: train each trial K times, holding out another K-th of all data each time, and take the "
        "mean of the results; the ranks of a block share the work",
        metavar="K",
        at_least=1,
    )
    fold_by: str = option(
        "samples",
        help="what --n-fold divides: the samples of all files, whole files, or the samples of each class",
        choices=lambda: FOLD_UNITS,
    )
    target_objective: float | None = option(
        None, help="end the search as soon as the first objective of a trial is this good", metavar="VALUE"
    )
    pruner: str = option(
        "none",
        help=f"how unpromising trials are stopped early: {', '.join(PRUNERS)}, with settings as in "
        "asha:reduction=3,grace=2",
        metavar="NAME[:K=V,...]",
    )
    timeout: str | None = option(
        None, help="start no trial after this time, such as 90s, 10m or 2h; running trials finish", metavar="TIME"
    )
    trial_timeout: str | None = option(
        None, help="end a trial that has trained for this time, or hangs, and go on with the search", metavar="TIME"
    )
    max_failures: int = option(
        MAX_FAILURES, help="trials in a row that may fail; one more ends the search", metavar="N", at_least=0
    )
    random_state: int = option(0, help="seed for the choice of points", metavar="N", at_least=0)
    ga_populations: int = option(
        POPULATION, help="trials in each generation of --hyper-opt genetic", metavar="N", at_least=2
    )
    grid_points: int = option(
        GRID_POINTS, help="values of each real or integer parameter in --hyper-opt grid", metavar="N", at_least=2
    )
    optuna_sampler: str | GivenSampler = option(
        "tpe", help="sampler for --hyper-opt optuna", choices=lambda: SAMPLERS, or_function=True
    )
    opt_restore: bool = option(
        False,
        help="continue the search found in --checkpoint, or otherwise in --output; if there is none, start a new "
        "search",
    )

    def check(self) -> None:
        check_folds(self.pruner, self.n_fold)
        if self.fold_by == "stratified" and self.n_fold == 1:
            raise OptionsError("--fold-by stratified has no effect without folds: add --n-fold, or drop it")
        _ = self.limits

    @property
    def limits(self) -> Limits:
        """What ends the search, or a trial, early. Raises OptionsError."""
        seconds = math.inf if self.timeout is None else parse_duration("--timeout", self.timeout)
        trial_seconds = math.inf
        if self.trial_timeout is not None:
            trial_seconds = parse_duration("--trial-timeout", self.trial_timeout)
        return Limits(self.target_objective, seconds, self.max_failures, trial_seconds)

    def build_searcher(self, space: Space) -> Searcher:
        """The searcher that these options describe. Raises OptionsError."""
        settings = {keyword: getattr(self, name) for name, keyword in SEARCHERS[self.hyper_opt].settings.items()}
        searcher = create_searcher(self.hyper_opt, space, self.random_state, self.num_iterations, **settings)
        searcher.try_first(read_points(self.points_to_evaluate, space))
        return searcher


@dataclass(frozen=True, kw_only=True)
class ExampleArguments(Options):
    """Model"""

    example: str | None = option(None, help="an old name of --model", metavar="NAME")

    def as_model_option(self, user_options: Collection[str]) -> dict[str, str]:
        """Translate --example to --model. Raises OptionsError if both are given."""
        if self.example is not None and "model" in user_options:
            raise OptionsError("--example is an old name of --model: drop one of them")
        return {} if self.example is None else {"model": self.example}


def check_searcher_options(searcher: str, user_options: Collection[str]) -> None:
    """Raises OptionsError if an option is given that only other searchers read."""
    for name in SEARCHERS:
        for option_name in SEARCHERS[name].settings.keys() - SEARCHERS[searcher].settings.keys():
            if option_name in user_options:
                raise OptionsError(f"{flag_of(option_name)} is read by --hyper-opt {name} alone: drop it")
