"""The options of ExperimentDriver, and how an experiment is loaded and run from them."""

from __future__ import annotations

import operator
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path
from typing import Any

from nnlo.comm.agreement import broadcast_result, run_on_all_sync
from nnlo.errors import OptionsError
from nnlo.experiments.dinno_import import is_dinno_file, translate_dinno_file
from nnlo.experiments.experiment import Experiment
from nnlo.experiments.options import RunFactory
from nnlo.experiments.planner import PROG, ExperimentPlanner
from nnlo.experiments.runner import RunOutput, train_all_runs, train_run
from nnlo.experiments.yaml_document import YamlDocument
from nnlo.logs import LOG, configure_logging
from nnlo.options import Options, option
from nnlo.runtime.launcher import check_single_process, launched_rank


@dataclass(frozen=True, kw_only=True)
class ExperimentArguments(Options):
    """Experiment"""

    file: Path | None = option(None, help="file that describes the experiment", metavar="FILE.yaml", positional=True)
    virtual: bool = option(False, help="simulate any number of workers on a virtual clock, without mpirun")
    folder: Path | None = option(
        None, help="where to create the output folder, instead of the place given in the file", metavar="DIR"
    )
    only: tuple[str, ...] = option(
        (), help="run only trainings whose names start with one of these", metavar="NAME,..."
    )
    processes: int | None = option(
        None,
        help="with --virtual, how many runs to train at the same time; one per core unless given",
        metavar="N",
        at_least=1,
    )
    verbose: bool = option(False, help="show the progress of each run")

    def check(self) -> None:
        if self.file is None:
            raise OptionsError(f"name the file of an experiment: {PROG} FILE.yaml")


def load_planner(arguments: ExperimentArguments, warns: bool = True) -> ExperimentPlanner:
    """Read the experiment's file and check its runs. Raises OptionsError if it is invalid, or a run cannot work.

    `warns` is for ignored settings in a file of nn_distributed_training.
    """
    assert arguments.file is not None
    factory = RunFactory()
    document = YamlDocument(arguments.file)
    ignored: list[str] = []
    if is_dinno_file(document):
        document, ignored = translate_dinno_file(document)
    if ignored and warns and launched_rank() == 0:
        LOG.warning("%s: these settings have no effect in nnlo: %s", arguments.file, ", ".join(ignored))
    overrides = {"folder": arguments.folder, "virtual": arguments.virtual, "verbose": arguments.verbose}
    experiment = Experiment.read(document, factory).with_options(
        **{name: value for name, value in overrides.items() if value}
    )
    if experiment.options.virtual:
        check_single_process()
    elif arguments.processes is not None:
        raise OptionsError("--processes is for --virtual: over MPI, each run takes all ranks")
    return ExperimentPlanner(document, experiment, factory, arguments.only)


def run_experiment(arguments: ExperimentArguments) -> None:
    """Train the runs of the experiment and write their results; all ranks must call it."""
    if arguments.virtual:
        check_single_process()
    configure_logging("warning", None, launched_rank())
    if arguments.virtual:
        planner = load_planner(arguments)
    else:
        planner = run_on_all_sync(partial(load_planner, arguments))
    broadcast: Callable[[Any], Any] = operator.call if arguments.virtual else broadcast_result
    train_all_runs(planner, broadcast, partial(train_run_by_name, arguments), arguments.processes)


@cache
def _load_planner_once(arguments: ExperimentArguments) -> ExperimentPlanner:
    """The experiment in a process that trains some of its runs: reading it takes the longer the more runs it has."""
    return load_planner(arguments, warns=False)


def train_run_by_name(arguments: ExperimentArguments, name: str) -> RunOutput:
    """Train the run of that name in a process of its own, on the virtual clock."""
    planner = _load_planner_once(arguments)
    run = next(run for run in planner.runs if run.name == name)
    output = train_run(planner, run)
    assert output is not None
    return output
