"""The options of ExperimentDriver, and how an experiment is loaded and run from them."""

from __future__ import annotations

import operator
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import cache, partial
from pathlib import Path
from typing import Any

from nnlo import MPIManager
from nnlo.algos import MODES
from nnlo.comm.agreement import broadcast_result, run_on_all_sync
from nnlo.errors import OptionsError
from nnlo.experiments.dinno_import import is_dinno_file, translate_dinno_file
from nnlo.experiments.experiment import Experiment, ExperimentOptions
from nnlo.experiments.planner import PROG, ExperimentPlanner
from nnlo.experiments.runner import RunOutput, train_all_runs, train_run
from nnlo.experiments.runs import RunFactory
from nnlo.experiments.yaml_document import YamlDocument
from nnlo.logs import LOG, configure_logging
from nnlo.model import load_model
from nnlo.options import Options, build_options, fields_of, option, unwrap_optional
from nnlo.resolve.data_lists import with_test_files
from nnlo.resolve.defaults import resolve_layers
from nnlo.resolve.held_out import HeldOutFiles
from nnlo.resolve.training import ResolvedConfig, build_manager, training_options
from nnlo.runtime.launcher import check_single_process, launched_rank
from nnlo.training.config.core import ModelArguments, OptimizerArguments, modes_with_option

EXCLUDED_OPTIONS = (
    "output", "trial_name", "overwrite", "checkpoint", "restore", "record", "replay", "config", "evaluate", "csv",
    "jsonl", "save_best", "dry_run", "check_data", "predict", "snapshots_per_epoch",
)  # fmt: skip
"""Options of training that an experiment's runs cannot have, since their results go to the experiment's own folder."""

EXPERIMENT_OPTIONS = {"costs", "landscape", "lidar"}.union(field.name for field in fields_of(ExperimentOptions))
OPTIMIZER_OPTIONS = ("optimizer", "lr", "momentum")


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


class TrainingRunFactory(RunFactory):
    """Checks the options of runs and builds their managers as TrainingDriver does, except for EXCLUDED_OPTIONS."""

    def __init__(self) -> None:
        self._option_set = training_options()

    def check_option(self, name: str, value: Any) -> Any:
        if name in EXCLUDED_OPTIONS:
            raise OptionsError(f"'{name}' does not apply to an experiment, whose runs all write to its folder: drop it")
        if name in EXPERIMENT_OPTIONS and self._option_set.field(name) is None:
            raise OptionsError(f"{name} is the same for all runs: move it to 'experiment'")
        checked = self._option_set.checked({name: value})
        if name not in checked:
            own = ", ".join(f"{key}: {setting}" for key, setting in checked.items())
            raise OptionsError(f"'{name}' is a name for the command line: {f'write {own}' if own else 'drop it'}")
        return checked[name]

    def can_sweep(self, name: str) -> bool:
        hint = self._option_set.hint(name)
        return hint is not None and unwrap_optional(hint)[0] not in (tuple, list)

    def mode_independent_options(self, options: Mapping[str, Any], has_data: bool = False) -> dict[str, Any]:
        common = {name: value for name, value in options.items() if name != "mode" and not modes_with_option(name)}
        config = self._without_data(options) if has_data else ResolvedConfig.of(self._option_set, options)
        if MODES[config.training.mode].votes:
            config = config.with_options(self._option_set, common)
        optimizer = build_options(OptimizerArguments, *config.layers)
        return common | {name: value for name in OPTIMIZER_OPTIONS if (value := getattr(optimizer, name)) is not None}

    def build_manager(
        self, options: Mapping[str, Any], comm: Any, datasets: tuple[Any, Any] | None = None, **changes: Any
    ) -> MPIManager:
        config = datasets and replace(self._without_data(options), train_set=datasets[0], val_set=datasets[1])
        return build_manager(self._option_set, options, comm, config, **changes)

    def find_test_files(self, options: Mapping[str, Any]) -> HeldOutFiles | None:
        options = with_test_files(options)
        if options.get("test_data") is None:
            return None
        return HeldOutFiles(self._option_set, options, ResolvedConfig.of(self._option_set, options))

    def _without_data(self, options: Mapping[str, Any]) -> ResolvedConfig:
        source = load_model(build_options(ModelArguments, options).model)
        return ResolvedConfig(source, None, None, {}, resolve_layers(self._option_set, source, {}, options))


def load_planner(arguments: ExperimentArguments, warns: bool = True) -> ExperimentPlanner:
    """Read the experiment's file and check its runs. Raises OptionsError if it is invalid, or a run cannot work.

    `warns` is for ignored settings in a file of nn_distributed_training.
    """
    assert arguments.file is not None
    factory = TrainingRunFactory()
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
