"""The Python interface of hyperparameter search."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any
from weakref import WeakKeyDictionary

from torch import nn

from nnlo.errors import DataError, OptionsError
from nnlo.logs import SearchWarnings
from nnlo.manager import MPIManager
from nnlo.manager.provenance import describe_loss
from nnlo.optimize.arguments import SearchArguments
from nnlo.optimize.files import SearchFiles, read_search_to_resume
from nnlo.optimize.launch import divide_ranks, launch_search
from nnlo.optimize.objective import DEFAULT_OBJECTIVE, FigureOfMerit, choose_objectives
from nnlo.optimize.plan import SearchPlan
from nnlo.optimize.pruners import Pruner, check_folds, pruner_of
from nnlo.optimize.search import Limits, Search
from nnlo.optimize.searchers.base import create_searcher
from nnlo.optimize.space import Space
from nnlo.optimize.space_file import as_space, read_points
from nnlo.optimize.training.allocation import Allocation
from nnlo.optimize.training.space_checks import LOSSES
from nnlo.optimize.training.stored import SHARES_BATCHES
from nnlo.optimize.trial import Parameters
from nnlo.options import build_options, to_python_number
from nnlo.runtime.trial_scope import note_trial_loss
from nnlo.topology.blocks import DEFAULT_SIZE
from nnlo.training.plan.job_plan import JobPlan


class _UnchosenSize(int):
    """A size of blocks that was not chosen, and so gives way if it does not fit the ranks."""


_DEFAULT_SIZE: int = _UnchosenSize(DEFAULT_SIZE)


def optimize(
    comm: Any,
    build: Callable[..., MPIManager],
    space: Space | Mapping[str, Any] | Sequence[Any],
    *,
    block_size: int = _DEFAULT_SIZE,
    split_batches: bool | None = None,
    iterations: int | None = None,
    searcher: str = "bayesian",
    figure: str = DEFAULT_OBJECTIVE,
    rank_by: str | None = None,
    pruner: str = "none",
    epochs: int = 1,
    folds: int = 1,
    limits: Limits | None = None,
    seed: int = 0,
    folder: str | Path | None = None,
    checkpoints: bool = False,
    restore: bool = False,
    overwrite: bool = False,
    verbose: bool = False,
    points_to_evaluate: Sequence[Mapping[str, Any]] | None = None,
    objectives: Sequence[str] = (),
    **settings: Any,
) -> Search | None:
    """Search hyperparameters on the ranks of `comm`, all of which must call this.

    Args:
        comm: An mpi4py communicator. Rank 0 coordinates and belongs to no block. With None or only one rank,
            this process trains one trial after another.
        build: `build(comm, parameters, **options)` returns the `MPIManager` of one trial on the ranks of a block.
            It must pass `options` on to the manager.
        space: A dict as in a `--search-space` file, or a list of named scikit-optimize dimensions.
        block_size: The ranks that train each trial. By default 2, or 1 if pairs do not fit. For a block of one rank,
            `build` gets None as `comm`.
        split_batches: Gives this option to each manager, by way of `build`. With True, blocks may be unequal.
        iterations: The number of trials, or of generations for the genetic searcher. By default 10, or a whole grid.
        searcher: The name of the search method.
        figure: The metric to optimize and its direction, such as "val_acc,max".
        rank_by: Whether a trial counts with its "best" or its "last" epoch; by default the last, unless a resumed
            search has begun with the best.
        pruner: The pruner and its settings, such as "asha:reduction=3".
        epochs: The length of a complete trial, which pruners need to know.
        folds: If above 1, the number of folds of cross-validation.
        limits: What ends the search before its last trial, or a trial that takes too long.
        seed: The seed of the searcher.
        folder: Where the search writes its files; None to write nothing.
        checkpoints: Whether trials keep checkpoints in `folder`. Without them, interrupted trials start over.
        restore: Resume the search in `folder`.
        overwrite: Replace the search in `folder`.
        verbose: Show the progress.
        points_to_evaluate: The points to try first; they may leave out parameters.
        objectives: Several metrics in place of `figure`; the search's `front` then has the Pareto front.
        **settings: The searcher's own options, such as `population=20`.

    Returns:
        On rank 0 the search, whose `best.parameters` are the best hyperparameters. None on the other ranks.

    Raises:
        OptionsError: On every rank, for settings that cannot work.
        TrainingError: On every rank, if all trials fail, or too many in a row, or if the objective is a loss that
            `build` varies.
    """
    blocks = divide_ranks(comm, None if block_size is _DEFAULT_SIZE else block_size, bool(split_batches))
    checked = build_options(SearchArguments, {"rank_by": rank_by, "objectives": objectives})
    named = {} if figure == DEFAULT_OBJECTIVE else {"figure_of_merit": figure}
    objective = choose_objectives({**named, "objectives": checked.objectives}, figure, FigureOfMerit.of)
    check_folds(pruner, folds)
    seed = to_python_number(seed)
    method = create_searcher(searcher, as_space(space), seed, iterations, **settings)
    method.try_first(read_points(points_to_evaluate, method.space))
    path = None if folder is None else Path(folder)
    has_downpour_trials = restore and _has_downpour_trials(path, None if blocks is None else comm)
    stored = {"searcher": searcher, "pruner": pruner, "seed": seed}
    allocation = None
    if blocks is not None:
        allocation = Allocation("search", blocks, range(1, blocks.ranks) if split_batches or blocks.size == 1 else None)
    plan = SearchPlan(
        method,
        pruner_of(pruner, epochs, method.trials),
        objective,
        limits=limits,
        folder=path,
        restore=restore,
        overwrite=overwrite,
        settings=stored if has_downpour_trials else {**stored, SHARES_BATCHES: True},
        files=None if path is None else SearchFiles(path, "search"),
        verbose=verbose,
        folds=folds,
        allocation=allocation,
        rank_by=checked.rank_by,
    )

    ranks_by_loss = not set(objective.names).isdisjoint(LOSSES)
    described: WeakKeyDictionary[nn.Module, str] = WeakKeyDictionary()

    def describe_once(job: JobPlan) -> str:
        """A module that all trials share is the same loss, even if it counts its calls."""
        function = job.given_loss.function
        description = describe_loss(job)
        return described.setdefault(function, description) if isinstance(function, nn.Module) else description

    def build_trial(block: Any, parameters: Parameters, **options: Any) -> MPIManager:
        if split_batches is not None:
            options["split_batches"] = split_batches
        manager = build(block, method.space.decode(parameters), **options)
        if has_downpour_trials:
            manager.switch_to_downpour("the resumed search")
        prunes_by_validation = type(plan.pruner) is not Pruner and objective.needs_validation
        if prunes_by_validation and manager.job.config.training.validation_freq not in (None, 1):
            raise OptionsError("the pruner does not know the manager's validation_freq: drop one, or use nnlo.search")
        if ranks_by_loss and not ("val_loss" in objective.names and manager.job.loss.step.validation):
            note_trial_loss(describe_once(JobPlan.of(manager.job)))
        return manager

    with SearchWarnings():
        return launch_search(comm, blocks, plan, build_trial, plan.checkpoint_folder(checkpoints))


def _has_downpour_trials(folder: Path | None, comm: Any) -> bool:
    """Whether the trials without a mode of the search in `folder` have trained with Downpour. Rank 0 reads that."""
    has_such_trials = False
    if folder is not None and getattr(comm, "rank", 0) == 0:
        with suppress(DataError):  # which the dispatcher reports
            journal = read_search_to_resume(folder)
            has_such_trials = journal is not None and SHARES_BATCHES not in journal.settings
    return has_such_trials if comm is None else bool(comm.bcast(has_such_trials))
