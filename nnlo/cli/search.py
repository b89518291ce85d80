"""What OptimizationDriver prints: the description of a dry run, and the summary of a search."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from typing import Any

from nnlo.cli.evaluate import format_metrics
from nnlo.errors import DataError
from nnlo.manager import MPIManager
from nnlo.optimize.config import SearchConfig
from nnlo.optimize.files import COMMAND_FILE, TEST_FILE, SearchFiles
from nnlo.optimize.launch import dry_run_trial
from nnlo.optimize.plan import SearchPlan
from nnlo.optimize.reporting.progress import describe_result
from nnlo.optimize.reporting.weights import FrontWeights
from nnlo.optimize.search import Search
from nnlo.optimize.space import Space
from nnlo.resolve.held_out import HeldOutFiles, may_lose_ranks, run_alone, score_in_job
from nnlo.storage.io.atomic import merge_write_errors
from nnlo.storage.io.files import write_history
from nnlo.text.formatting import pluralize
from nnlo.training.signals import SignalCatcher

_ONE_PROCESS = "one process (for more: mpirun -np 5 ...)"


def describe_one_process(config: SearchConfig, plan: SearchPlan) -> str:
    """The first line of a search without blocks."""
    return f"{config.source.name}: {_ONE_PROCESS}, {pluralize(plan.trials, 'trial')}"


def print_dry_run(comm: Any, config: SearchConfig, space: Space, plan: SearchPlan) -> None:
    """Print the search space, and a description of a typical trial, without training. All ranks call this."""
    if comm.rank == 0:
        subject = f"{pluralize(plan.trials, 'trial')} over {', '.join(space.names)}"
        if plan.allocation is None:
            print(f"{config.source.name}: {_ONE_PROCESS}, {subject}; each is like this one:", flush=True)
        else:
            print(plan.allocation.describe(plan.trials), flush=True)
            plan.allocation.warn_of_waste()
            print(f"{subject}; each is like this one:", flush=True)
    report = dry_run_trial(comm, config.blocks, space, config.build_manager, plan.folds, plan.topology)
    if report is not None:
        print(report, flush=True)


def print_summary(search: Search, files: SearchFiles) -> None:
    """Print the best trials and the files that were written. Then raise WriteError if a file is missing."""
    best = search.best
    if best is None:
        lines = ["no trial ended well"]
    else:
        trials = pluralize(len(search.ended), "trial")
        lines = [f"best of {trials}: #{best.number}, {describe_result(best, search.figure.names)}"]
    if search.figure.others and search.front:
        lines.append("Pareto front:")
        lines += [f"  #{trial.number}, {describe_result(trial, search.figure.names)}" for trial in search.front]
        lines.append(f"their weights are in {FrontWeights(files.folder).folder}")
    if search.closing:
        lines.append(f"ended early: {search.closing}")
    lines += [f"  {path}" for path in files.paths]
    print("\n".join(lines), flush=True)
    if error := merge_write_errors([search.unwritten, files.write_error]):
        raise error


def score_best_trial(
    comm: Any, search: Search | None, space: Space, files: SearchFiles, find_test: Callable[[Any], HeldOutFiles]
) -> None:
    """Print the summary, score the best trial's saved weights, and write the result beside them. All ranks call this.

    Args:
        search: The search on rank 0; None elsewhere.
        space: Its space. Only plain choices can be sent to other ranks.
        find_test: Gives the test data for the parameters of a trial.
    """
    best = search.best if search else None
    parameters = best.parameters if best else None
    test_files = cache(lambda: find_test(parameters))  # which runs the model file

    def prepare() -> bool:
        """Returns whether all ranks are to score."""
        assert search is not None
        print_summary(search, files)
        if best is None:
            return False
        if not files.best_weights.belongs_to(best):
            raise DataError(
                f"--test-data: the weights of trial {best.number} were not kept: train it by {COMMAND_FILE}"
            )
        return comm.size > 1 and space.is_plain and test_files().is_shared()

    def build(ranks: Any) -> MPIManager:
        return test_files().build_scoring(files.best_weights.files.pt, signals, ranks)

    def write_score(metrics: dict[str, float] | None) -> None:
        assert best is not None and metrics is not None
        test_data = str(test_files().options["test_data"])
        print(f"#{best.number}: {format_metrics(metrics, 'test_')}", flush=True)
        write_history(files.folder / TEST_FILE, {"trial": best.number, "test_data": test_data, "test": metrics})
        print(f"  {files.folder / TEST_FILE}", flush=True)

    with SignalCatcher() as signals:
        is_shared = bool(run_alone(comm, prepare))
        has_best = best is not None
        if comm.size > 1 and not may_lose_ranks():
            has_best, is_shared = comm.bcast((has_best, is_shared))
            if is_shared:
                parameters = comm.bcast(parameters)
        if has_best:
            metrics = score_in_job(comm, build, is_shared)
            run_alone(comm, lambda: write_score(metrics))
