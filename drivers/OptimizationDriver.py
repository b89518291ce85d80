"""OptimizationDriver: search a model's hyperparameters, with one rank or several for each trial."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any, NoReturn

import nnlo
import nnlo.runtime.fast_import  # before anything imports torch
from nnlo.adapter import keep_backend
from nnlo.algos import MODES, SHARED
from nnlo.cli.command import Command, run
from nnlo.cli.search import describe_one_process, print_dry_run, print_summary, score_best_trial
from nnlo.comm import world_comm
from nnlo.comm.agreement import all_gather_sync, broadcast_result, run_on_all_sync
from nnlo.logs import LOG, SearchWarnings
from nnlo.optimize.arguments import ExampleArguments, SearchArguments
from nnlo.optimize.config import SINGLE_TRAINING_OPTIONS, SearchConfig
from nnlo.optimize.launch import (
    announce_device_alone,
    announce_devices,
    launch_search,
    report_to_supervisor,
)
from nnlo.optimize.space import Space
from nnlo.optimize.space_file import space_from_json
from nnlo.optimize.training.space_checks import list_probe_points
from nnlo.resolve.data_lists import with_test_files
from nnlo.resolve.early_device import take_device_early
from nnlo.resolve.foreign_flags import ForeignArguments
from nnlo.resolve.held_out import HeldOutFiles
from nnlo.resolve.option_set import Values
from nnlo.runtime.accelerator import count_devices
from nnlo.runtime.held_signal import hold_sigusr1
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

PROG = "OptimizationDriver"
DESCRIPTION = "Search a model's hyperparameters on several ranks: mpirun -np 5 OptimizationDriver --block-size 1"
NOTES = (
    "Options of training apply to every trial, except those that are searched. The results go to the folder "
    "MODEL_search in --output, to MODEL_NAME_search with --trial-name NAME, or to the folder of --checkpoint."
)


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


@keep_backend()
def main(argv: Sequence[str] | None = None) -> NoReturn:
    run(PROG, partial(search, argv))


if __name__ == "__main__":
    main()
