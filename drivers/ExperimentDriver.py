"""ExperimentDriver: run all trainings described in a file under the same conditions, and compare them."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path
from typing import Any, NoReturn

import nnlo
import nnlo.runtime.fast_import  # before anything imports torch
from nnlo import MPIManager
from nnlo.algos import MODES
from nnlo.cli import resolve
from nnlo.cli.command import Command, run
from nnlo.cli.resolve import ResolvedConfig, manager_of
from nnlo.comm.agreement import broadcast_result, run_on_all_sync
from nnlo.errors import OptionsError
from nnlo.experiments import dinno_import as dinno_files
from nnlo.experiments.experiment import Experiment, ExperimentOptions
from nnlo.experiments.planner import PROG, ExperimentPlanner
from nnlo.experiments.pool import RunOutput
from nnlo.experiments.runner import train_all_runs, train_run
from nnlo.experiments.runs import RunFactory
from nnlo.experiments.yaml_document import YamlDocument
from nnlo.logs import LOG, set_up
from nnlo.options import Options, build, fields_of, option, plain_type
from nnlo.runtime.launcher import check_single, launched_rank
from nnlo.training.config.core import OptimizerArguments, readers

DESCRIPTION = (
    "Run and compare the trainings described in a YAML file: mpirun -np 11 ExperimentDriver FILE.yaml, or "
    "without mpirun, on a virtual clock, ExperimentDriver FILE.yaml --virtual"
)
FILES = (
    "output", "trial_name", "overwrite", "checkpoint", "restore", "record", "replay", "config", "evaluate", "csv",
    "jsonl", "save_best", "dry_run", "check_data",
)  # fmt: skip
"""Options of training that an experiment's runs cannot have, since their results go to the experiment's own folder."""

OF_ALL = {"costs"}.union(field.name for field in fields_of(ExperimentOptions))
OF_OPTIMIZER = ("optimizer", "lr", "momentum")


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
        None, help="with --virtual, how many runs to train at the same time; one per core unless given", metavar="N",
        at_least=1,
    )  # fmt: skip
    verbose: bool = option(False, help="show the progress of each run")

    def check(self) -> None:
        if self.file is None:
            raise OptionsError(f"name the file of an experiment: {PROG} FILE.yaml")


def command() -> Command:
    return Command(PROG, DESCRIPTION, [ExperimentArguments], version=nnlo.__version__)


class TrainingOptions(RunFactory):
    """The options of TrainingDriver, except those in FILES."""

    def __init__(self) -> None:
        self._line = resolve.command()

    def check_option(self, name: str, value: Any) -> Any:
        if name in FILES:
            raise OptionsError(f"'{name}' is not for an experiment, whose runs leave all in its folder: drop it")
        if name in OF_ALL and self._line.field(name) is None:
            raise OptionsError(f"{name} is the same for all runs: move it to 'experiment'")
        return self._line.checked({name: value})[name]

    def can_sweep(self, name: str) -> bool:
        found = self._line.hint(name)
        return found is not None and plain_type(found)[0] not in (tuple, list)

    def mode_independent_options(self, options: Mapping[str, Any]) -> dict[str, Any]:
        left = {name: value for name, value in options.items() if name != "mode" and not readers(name)}
        task = ResolvedConfig.of(self._line, options)
        if MODES[task.training.mode].votes:
            task = task.changed(self._line, left)
        optimizer = build(OptimizerArguments, *task.layers)
        return left | {name: value for name in OF_OPTIMIZER if (value := getattr(optimizer, name)) is not None}

    def build_manager(self, options: Mapping[str, Any], comm: Any, **changes: Any) -> MPIManager:
        return manager_of(self._line, options, comm, **changes)


def experimenter_of(arguments: ExperimentArguments, warns: bool = True) -> ExperimentPlanner:
    """Read the experiment's file and check its runs. Raises OptionsError if one of them cannot work.

    warns: whether to warn of settings of other programs that mean nothing here.
    """
    assert arguments.file is not None
    trains = TrainingOptions()
    document = YamlDocument(arguments.file)
    passed = []
    if dinno_files.is_dinno_file(document):
        document, passed = dinno_files.translate_dinno_file(document)
    if passed and warns and launched_rank() == 0:
        LOG.warning("%s: without meaning here: %s", arguments.file, ", ".join(passed))
    asked = {"folder": arguments.folder, "virtual": arguments.virtual, "verbose": arguments.verbose}
    experiment = Experiment.read(document, trains).with_options(**{name: one for name, one in asked.items() if one})
    if experiment.options.virtual:
        check_single()
    elif arguments.processes is not None:
        raise OptionsError("--processes is for --virtual: over MPI, each run takes all ranks")
    return ExperimentPlanner(document, experiment, trains, arguments.only)


def experiment(argv: Sequence[str] | None = None) -> None:
    arguments = build(ExperimentArguments, command().parse(argv))
    if arguments.virtual:
        check_single()
    set_up("warning", None, launched_rank())
    every: Callable[[Any], Any] = alone if arguments.virtual else partial(run_on_all_sync, undo=lambda _: None)
    experimenter = every(lambda: experimenter_of(arguments))
    train_all_runs(
        experimenter,
        alone if arguments.virtual else broadcast_result,
        partial(train_one, arguments),
        arguments.processes,
    )


@cache
def _read_once(arguments: ExperimentArguments) -> ExperimentPlanner:
    """The experiment in a process that trains some of its runs: reading it takes the longer the more runs it has."""
    return experimenter_of(arguments, warns=False)


def train_one(arguments: ExperimentArguments, name: str) -> RunOutput:
    """Train the run of that name in a process of its own, on the virtual clock."""
    experimenter = _read_once(arguments)
    found = train_run(experimenter, next(one for one in experimenter.runs if one.name == name))
    assert found is not None
    return found


def alone(work: Callable[[], Any]) -> Any:
    return work()


def main(argv: Sequence[str] | None = None) -> NoReturn:
    run(PROG, partial(experiment, argv))


if __name__ == "__main__":
    main()
