"""The Python interface of hyperparameter search."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from nnlo.manager import MPIManager
from nnlo.optimize.files import SearchFiles
from nnlo.optimize.objective import DEFAULT, FigureOfMerit
from nnlo.optimize.plan import Plan
from nnlo.optimize.pruners import check_folds, pruner_of
from nnlo.optimize.search import Limits, Search
from nnlo.optimize.searchers import SEARCHERS
from nnlo.optimize.space import Space
from nnlo.optimize.space_file import space_of
from nnlo.optimize.space_skopt import space_of_skopt
from nnlo.options import unboxed
from nnlo.topology import Blocks


def optimize(
    comm: Any,
    build: Callable[..., MPIManager],
    space: Space | Mapping[str, Any] | Sequence[Any],
    *,
    block_size: int = 2,
    iterations: int = 10,
    searcher: str = "bayesian",
    figure: str = DEFAULT,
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
    **settings: Any,
) -> Search | None:
    """Search hyperparameters on the ranks of `comm`, all of which must call this.

    Returns the search on rank 0, whose `best.parameters` are the best hyperparameters, and None on the other ranks.

    build: `build(comm, parameters, **options)` returns the `MPIManager` of one trial on the ranks of a block; it must
    pass `options` on to the manager. space: a dict as in a `--search-space` file, or a list of named skopt dimensions.
    block_size: ranks per block; rank 0 coordinates and belongs to none. iterations: the number of trials, or of
    generations of the genetic searcher. searcher: its name; settings: its own options, such as population=20. figure:
    the figure of merit, such as "val_acc,max". pruner: such as "asha:reduction=3"; epochs: the length of a complete
    trial, which pruners need to know. folds: if above 1, the number of folds of cross-validation. folder: where the
    search writes its files; None: nothing is written. checkpoints: whether trials keep checkpoints there; without them,
    interrupted trials start over. restore: resume the search in `folder`; overwrite: replace it.

    Raises the same error on every rank: OptionsError for settings that cannot work, TrainingError if all trials, or too
    many in a row, fail.
    """
    from nnlo.optimize.launch import search_on

    blocks, merit = Blocks.of(comm.size, block_size), FigureOfMerit.of(figure)
    check_folds(pruner, folds)
    seed = unboxed(seed)
    chosen = SEARCHERS[searcher](as_space(space), seed, iterations, **settings)
    place = None if folder is None else Path(folder)
    plan = Plan(
        chosen,
        pruner_of(pruner, epochs, chosen.trials),
        merit,
        limits=limits,
        folder=place,
        restore=restore,
        overwrite=overwrite,
        settings={"searcher": searcher, "pruner": pruner, "seed": seed},
        files=None if place is None else SearchFiles(place, "search"),
        shows=verbose,
        folds=folds,
    )
    return search_on(comm, blocks, plan, build, plan.folder_of_checkpoints(checkpoints))


def as_space(given: Space | Mapping[str, Any] | Sequence[Any]) -> Space:
    """The search space that `given` describes. Raises OptionsError."""
    if isinstance(given, Space):
        return given
    return space_of(given) if isinstance(given, Mapping) else space_of_skopt(given, "the space")
