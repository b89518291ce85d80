"""`nnlo.search`, which stands apart from `fit` so that a training imports neither searches nor custom loops."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from nnlo.combinations import TRIAL_SEARCH, refuse
from nnlo.comm import choose_comm
from nnlo.logs import SearchWarnings, keep_logging
from nnlo.loop.run import separate_runs
from nnlo.optimize.function.config import run_function_search
from nnlo.optimize.python.config import search_options
from nnlo.optimize.python.result import SearchResult, run_python_search
from nnlo.resolve.keywords import name_keywords
from nnlo.runtime.alarm import alarm_scope
from nnlo.runtime.rng import RngState
from nnlo.runtime.scoped import keep_torch_threads
from nnlo.runtime.trial_scope import TrialScope
from nnlo.signatures.search import SearchSignature


def _declare_keywords(function: Callable[..., SearchResult]) -> SearchSignature:
    """Return the function unchanged, under the type that lists its keywords for editors and type checkers."""
    return function


@_declare_keywords
@name_keywords(search_options)
def search(
    build: Callable[..., Any],
    space: Mapping[str, Any] | Sequence[Any],
    train_data: Any = None,
    val_data: Any = None,
    *,
    trials: int | None = None,
    verbose: bool = True,
    comm: Any = None,
    **options: Any,
) -> SearchResult:
    """Search hyperparameters: train many models as `fit` does or, without data, call a function for each trial.

    One process trains one trial after another. Under mpirun, all ranks call this: rank 0 chooses the points, and the
    others train trials side by side, in blocks of `block_size` ranks: by default 2, or 1 if pairs do not fit. With
    `split_batches`, any size works on any number of ranks; otherwise the blocks must be equal. A trial that fails does
    not end the search. No file is written unless `output` or `checkpoint` names a folder.

    Each trial starts from the same seed, and with callbacks, loss and metrics in the state in which they were given.
    What these objects store in their own attributes is gone after the trial.

    Args:
        build: A function or class that returns a new torch module or Keras model. Each rank of a trial calls it.
            Without data, it is `objective(trial)`, which gets a `nnlo.Trial`, and returns a number, tuple or dict.
            Within it, `fit` and `init` use the ranks of its block, which has one rank by default. Nothing that it
            changes is reset, and the search takes no options of a training.
        space: The values to try, by name: a list of choices, `(low, high)`, `(low, high, "log")`, `(low, high, step)`,
            or a dict as in a `--search-space` file. Two ints give whole numbers. A name goes to `build` and to the
            optimizer, scheduler, loss and step functions that take it; the others are options of `fit` or settings of
            the optimizer. The `**kwargs` of `build` get the names that are not options.
        train_data: The training data, in any form that `fit` takes.
        val_data: The validation data, by which trials are compared.
        trials: The number of trials; by default 10, or all points of a grid.
        verbose: Shows the progress of the search.
        comm: An mpi4py communicator; by default all ranks that the launcher has started. With a `VirtualWorld`, one
            trial after another is trained on the virtual clock.
        **options: The keywords of `fit`, which apply to every trial, and the options of `OptimizationDriver` by their
            names: `block_size=3`, `figure_of_merit="val_acc"`, `pruner="asha"`, `trial_timeout="10m"`. Other
            keywords go to `build`, if it names them. `direction` is "minimize" or "maximize", or a list of these
            for a tuple. `objectives=["val_acc,max", "parameters,min"]` names several figures of merit.
            `costs={"flops": count_flops}` adds figures that functions compute from the model after each epoch.

    Returns:
        On every rank, a result with `best_params`, `best_value`, `best_model` and `trials`. The model has the weights
        that `best_value` was measured with; with `n_fold`, the weights of the first fold. `trials` is a list of flat
        dicts, for `pandas.DataFrame(result.trials)`. With several objectives, the first one decides the best trial,
        `best_trials` is the Pareto front, and `load_model` gives its models.

    Raises:
        OptionsError: Before the first trial, if the settings cannot work, or differ from the settings of the search to
            resume.
        DataError: If the results cannot be written.
        TrainingError: If no trial gives a result, or more than `max_failures` fail in a row.
        Preempted: If a signal has stopped a search that has a folder; `opt_restore=True` resumes it.

    Example:
        >>> def build(width):
        ...     return torch.nn.Sequential(torch.nn.Linear(8, width), torch.nn.ReLU(), torch.nn.Linear(width, 2))
        >>> x = torch.randn(200, 8)
        >>> data = x, (x.sum(1) > 0).long()
        >>> space = {"width": [16, 32], "lr": (1e-3, 1e-1, "log")}
        >>> result = nnlo.search(build, space, data, train_split=0.8, trials=3, epochs=2)
        >>> sorted(result.best_params), len(result.trials)
        (['lr', 'width'], 3)
        >>> result.best_model(x).shape
        torch.Size([200, 2])
    """
    if TrialScope.current is not None:
        refuse(TRIAL_SEARCH)
    with keep_logging(), RngState(), keep_torch_threads(), alarm_scope(), SearchWarnings():
        if train_data is None and val_data is None:
            return run_function_search(build, space, trials, verbose, choose_comm(comm), options, separate_runs)
        return run_python_search(build, space, (train_data, val_data), trials, verbose, choose_comm(comm), options)
