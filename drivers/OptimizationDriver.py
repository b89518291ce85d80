"""OptimizationDriver: search a model's hyperparameters, with one rank or several for each trial."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cache, partial
from typing import Any, NoReturn

import nnlo
import nnlo.runtime.fast_import  # before anything imports torch
from nnlo.adapter import keep_backend
from nnlo.algos import MODES, SHARED
from nnlo.cli.command import Command, run
from nnlo.cli.evaluate import format_metrics
from nnlo.comm import world_comm
from nnlo.comm.agreement import all_gather_sync, broadcast_result, run_on_all_sync
from nnlo.errors import DataError
from nnlo.logs import LOG, SearchWarnings
from nnlo.manager import MPIManager
from nnlo.optimize.arguments import ExampleArguments, SearchArguments
from nnlo.optimize.config import SINGLE_TRAINING_OPTIONS, SearchConfig
from nnlo.optimize.files import COMMAND_FILE, TEST_FILE, SearchFiles
from nnlo.optimize.launch import (
    announce_device_alone,
    announce_devices,
    dry_run_trial,
    launch_search,
    report_to_supervisor,
)
from nnlo.optimize.plan import SearchPlan
from nnlo.optimize.reporting.progress import describe_result
from nnlo.optimize.reporting.weights import FrontWeights
from nnlo.optimize.search import Search
from nnlo.optimize.space import Space
from nnlo.optimize.space_file import space_from_json
from nnlo.optimize.training.space_checks import list_probe_points
from nnlo.resolve.data_lists import with_test_files
from nnlo.resolve.early_device import take_device_early
from nnlo.resolve.foreign_flags import ForeignArguments
from nnlo.resolve.held_out import HeldOutFiles, may_lose_ranks, run_alone, score_in_job
from nnlo.resolve.option_set import Values
from nnlo.runtime.accelerator import count_devices
from nnlo.runtime.held_signal import hold_sigusr1
from nnlo.storage.io.atomic import merge_write_errors
from nnlo.storage.io.files import write_history
from nnlo.text.formatting import pluralize
from nnlo.training.config.checkpoint import CheckpointArguments
from nnlo.training.config.core import (
    DataArguments,
    ModelArguments,
    OptimizerArguments,
    OutputArguments,
    ScheduleArguments,
    TrainingArguments,
)
from nnlo.training.config.devices import CPU, DeviceArguments
from nnlo.training.config.faults import FaultToleranceArguments
from nnlo.training.config.legacy import LegacyArguments
from nnlo.training.config.monitoring import TrackingArguments
from nnlo.training.config.ranks import RanksArguments
from nnlo.training.config.reading import DataLoadingArguments
from nnlo.training.config.weights import ScoreArguments
from nnlo.training.signals import SignalCatcher

PROG = "OptimizationDriver"
DESCRIPTION = "Search a model's hyperparameters on several ranks: mpirun -np 5 OptimizationDriver --block-size 1"
NOTES = (
    "Options of training apply to every trial, except those that are searched. The results go to the folder "
    "MODEL_search in --output, to MODEL_NAME_search with --trial-name NAME, or to the folder of --checkpoint."
)
_ONE_PROCESS = "one process (for more: mpirun -np 5 ...)"


def command() -> Command:
    modes = [MODES[name].options for name in MODES]
    what = [SearchArguments, ModelArguments, ExampleArguments, DataArguments, ScoreArguments, DataLoadingArguments]
    how = [TrainingArguments, OptimizerArguments, ScheduleArguments, *SHARED, *modes, RanksArguments, DeviceArguments]
    left = [FaultToleranceArguments, CheckpointArguments, OutputArguments, TrackingArguments]
    sections = [*what, *how, *left, LegacyArguments, ForeignArguments]
    return Command(PROG, DESCRIPTION, sections, version=nnlo.__version__, notes=NOTES, hidden=SINGLE_TRAINING_OPTIONS)


def search(argv: Sequence[str] | None = None) -> None:
    """Run the search that a command line describes. All ranks call this."""
    with SearchWarnings():
        parser = command()
        _search(parser, run_on_all_sync(lambda: with_test_files(parser.parse(argv))))


@hold_sigusr1()
def _search(parser: Command, user_options: Values) -> None:
    comm = world_comm()
    config = run_on_all_sync(lambda: SearchConfig(parser, user_options, comm, waits_for_device=True))
    config.follow_rank_zero(comm)
    assignment = None
    if config.blocks is not None:
        assignment = config.take_device(comm, config.blocks)
    elif count_devices():
        take_device_early(comm, config.resolved.layers)
    # One rank builds a model, to see whether trials take the optimizer of its `compile()`. get_model() may use the
    # current GPU, and rank 0 has none. So the first rank with a GPU builds, if there is one.
    has_gpu = all_gather_sync(config.device_options.get("device", CPU) != CPU)
    selects_compiled = broadcast_result(config.file_compiles_optimizer, has_gpu.index(True) if any(has_gpu) else 0)
    run_on_all_sync(lambda: config.complete(selects_compiled))
    space = config.space = _load_space(config)
    plan = run_on_all_sync(lambda: config.build_plan(space))
    has_test_data = user_options.get("test_data") is not None
    if has_test_data:
        point = list_probe_points(space)[0]
        broadcast_result(lambda: HeldOutFiles(parser, *config.resolve_trial(point)).check())
    if assignment and comm.rank == 0:  # only now, so that a refused search prints nothing but its error
        announce_devices(config.devices, assignment, config.blocks, verbose=False)
    if config.output.dry_run:
        print_dry_run(comm, config, space, plan)
        return
    if config.blocks is None:
        LOG.info("%s", describe_one_process(config, plan))
        announce_device_alone(config.devices, verbose=False)
    checkpoints = plan.checkpoint_folder(config.checkpoints.checkpoint is not None)
    stall_timeout = user_options.get("stall_timeout", FaultToleranceArguments.stall_timeout)
    with report_to_supervisor(comm.rank, stall_timeout):
        result = launch_search(comm, config.blocks, plan, config.build_manager, checkpoints)
        if has_test_data and plan.files is not None:
            workers = max(config.roles.count_workers(config.blocks.size)) if config.blocks else 1
            score_best_trial(
                comm, result, space, plan.files, lambda best: HeldOutFiles(parser, *config.resolve_trial(best), workers)
            )
        elif result is not None and plan.files is not None:
            print_summary(result, plan.files)


def _load_space(config: SearchConfig) -> Space:
    """Only one rank loads the space, since scikit-optimize takes seconds to import, unless its choices are objects."""

    def record() -> list[dict[str, Any]] | None:
        space = config.load_space()
        return space.recorded() if space.is_plain else None

    if recorded := broadcast_result(record):
        return space_from_json(recorded)
    return run_on_all_sync(config.load_space)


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

    Only rank 0 has the `search`, and it can send only plain choices of the `space`. `find_test` gives the test data for
    the parameters of a trial.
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


@keep_backend()
def main(argv: Sequence[str] | None = None) -> NoReturn:
    run(PROG, partial(search, argv))


if __name__ == "__main__":
    main()
