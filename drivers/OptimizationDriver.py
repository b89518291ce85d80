"""OptimizationDriver: search a model's hyperparameters, with several ranks for each trial."""

from __future__ import annotations

import math
import random
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any, NoReturn

import nnlo
import nnlo.runtime.fast_import  # before anything imports torch
from nnlo import MPIManager
from nnlo.algos import MODES, SHARED
from nnlo.cli.command import Command, run
from nnlo.cli.resolve import ResolvedConfig, manager_of
from nnlo.comm import world_comm
from nnlo.comm.agreement import broadcast_result, run_on_all_sync
from nnlo.data.fold import Fold
from nnlo.data.lists import summary_of
from nnlo.errors import OptionsError
from nnlo.logs import LOG, set_up
from nnlo.manager.checks import check_split
from nnlo.optimize.arguments import ExampleArguments, SearchArguments, check_read_by
from nnlo.optimize.command import command_of
from nnlo.optimize.cross_validation import FileFold, file_folds, fold_groups, pooled
from nnlo.optimize.files import SearchFiles
from nnlo.optimize.launch import device_on, rehearse, search_on
from nnlo.optimize.objective import FigureOfMerit
from nnlo.optimize.plan import Plan
from nnlo.optimize.pruners import pruner_of
from nnlo.optimize.search import Limits, Search
from nnlo.optimize.searchers import SEARCHERS
from nnlo.optimize.space import Space
from nnlo.optimize.space_file import space_of_file, space_of_record
from nnlo.optimize.space_skopt import space_of_skopt
from nnlo.optimize.trial import Parameters, Trial
from nnlo.options import build, flag_of, plain
from nnlo.runtime.launcher import launched_rank
from nnlo.topology import Blocks
from nnlo.training.config.applicable import fitted
from nnlo.training.config.checkpoint import CheckpointArguments
from nnlo.training.config.core import (
    DataArguments,
    ModelArguments,
    OptimizerArguments,
    OutputArguments,
    ScheduleArguments,
    TrainingArguments,
    names_for_models,
    names_of,
    second_names,
)
from nnlo.training.config.devices import DeviceArguments
from nnlo.training.config.faults import SurvivalArguments
from nnlo.training.config.legacy import InheritedArguments
from nnlo.training.config.ranks import RanksArguments
from nnlo.training.config.reading import ReadingArguments
from nnlo.training.io.atomic import joined

PROG = "OptimizationDriver"
DESCRIPTION = "Search a model's hyperparameters on blocks of ranks: mpirun -np 7 OptimizationDriver --block-size 3"
NOTES = (
    "Options of training apply to every trial, except those that are searched. The results go to the folder "
    "MODEL_search in --output, to MODEL_NAME_search with --trial-name NAME, or to the folder of --checkpoint."
)

Values = Mapping[str, Any]
NOT_OF_TRIALS = set().union(
    *map(
        names_of,
        (SearchArguments, ExampleArguments, CheckpointArguments, OutputArguments, SurvivalArguments, DeviceArguments),
    )
) - {"on_bad_file"}
"""Options that may differ when a search is resumed."""
CHOICES = ("mode", "optimizer", "graph", "schedule")
"""Options whose value decides which other options have an effect."""
COMBINED = 64
"""The most combinations of options with which a value of the search space is tried."""
FOR_ONE_TRAINING = ("check_data", "report", "save_model", "restore", "keep_best")


def command() -> Command:
    modes = [MODES[name].options for name in MODES]
    what = [SearchArguments, ModelArguments, ExampleArguments, DataArguments, ReadingArguments]
    how = [TrainingArguments, OptimizerArguments, ScheduleArguments, *SHARED, *modes, RanksArguments, DeviceArguments]
    left = [SurvivalArguments, CheckpointArguments, OutputArguments, InheritedArguments]
    sections = [*what, *how, *left]
    return Command(PROG, DESCRIPTION, sections, version=nnlo.__version__, notes=NOTES, hidden=FOR_ONE_TRAINING)


class SearchConfig:
    """The search that the options describe, on one rank. Raises OptionsError if it cannot work."""

    def __init__(self, line: Command, given: Values) -> None:
        self.search = build(SearchArguments, given)
        check_read_by(self.search.hyper_opt, given)
        self.line, self.given = line, {**given, **build(ExampleArguments, given).as_model(given)}
        self.output, self.checkpoints = build(OutputArguments, given), build(CheckpointArguments, given)
        for name in FOR_ONE_TRAINING:
            if name in given:
                instead = "give --opt-restore to go on with a search" if name == "restore" else "drop it"
                raise OptionsError(f"{flag_of(name)} is for one training: {instead}")
        set_up(self.output.level, self.output.log_file, launched_rank())
        self.task = ResolvedConfig.of(line, self.given)
        self.source = self.task.source
        if "model_params" in self.source.defaults:
            self.given = {"model_params": self.source.defaults["model_params"], **self.given}
        self.blocks = Blocks.of(world_comm().size, self.search.block_size)
        self.devices, self.device = build(DeviceArguments, given), dict[str, Any]()
        self.figure = FigureOfMerit.of(self.search.figure_of_merit)
        self.figure.check(self._measured())
        self._check_folds()

    def space(self) -> Space:
        """The search space, from --search-space or else from the model. Raises OptionsError."""
        if self.search.search_space is not None:
            found = space_of_file(self.search.search_space)
        else:
            found = space_of_skopt(self.source.parameter_range, f"model '{self.source.name}'")
        first = {name: main for name, main in second_names().items() if name not in self.source.parameters}
        found = Space([replace(one, name=first.get(one.name, one.name)) for one in found.dimensions])
        self._check_names(found.names)
        self._check_values(found)
        return found

    def _check_names(self, names: Sequence[str]) -> None:
        known = {*self.source.parameters, *names_for_models()} - {"model_params", "optimizer_params"}
        if unknown := [name for name in names if name not in known]:
            parameters = ", ".join(self.source.parameters) or "none"
            raise OptionsError(
                f"the search space has {', '.join(unknown)}, which is neither a parameter of model "
                f"'{self.source.name}' ({parameters}) nor an option of training: rename or drop it"
            )

    def _check_values(self, space: Space) -> None:
        """Raises OptionsError for an option or a value that no trial can have, whatever the others are."""
        values = {one.name: one.grid(2) for one in space.dimensions if one.name not in self.source.parameters}
        for name, own in values.items():
            for value in own:
                self._check(name, combinations({**values, name: [value]}))

    def _check(self, name: str, combined: Sequence[Parameters]) -> None:
        """Raises OptionsError if trials with none of these parameters can be built and read the option `name`."""
        faults = []
        for parameters in combined:
            options = self.training(parameters)
            try:
                self.task.changed(self.line, options).algo()
            except OptionsError as error:
                faults.append(str(error))
            else:
                if name in options:
                    return
                faults.append("no trial would read it: drop it")
        raise OptionsError(f"the search space has {name} {shown(combined[0][name])}: {faults[0]}")

    def _check_folds(self) -> None:
        train_split = build(ReadingArguments, self.given).train_split
        if self.search.n_fold > 1 and train_split is not None:
            raise OptionsError("--n-fold splits the data by itself: drop --train-split")
        check_split(train_split, self.task.val_list, None)
        if self.search.fold_by == "files":
            self._files()

    def _files(self) -> list[FileFold]:
        """The folds, made of whole files. Raises OptionsError if there are fewer files than folds."""
        files = pooled(self.task.train_list, self.task.val_list)
        return file_folds(files, self.search.n_fold, self.task.training.seed)

    def _fold(self, fold: Fold) -> dict[str, Any]:
        """The training and validation data of a fold, as arguments of its manager."""
        if self.search.fold_by == "files":
            part = self._files()[fold.number]
            return {"train_list": list(part.trains), "val_list": list(part.validates), "train_split": None}
        return {"train_list": pooled(self.task.train_list, self.task.val_list), "val_list": None}

    def _measured(self) -> list[str]:
        """The names of the losses and metrics that a trial reports."""
        names = ["loss", *(metric.name for metric in self.task.algo().metrics)]
        splits = self.search.n_fold > 1 or build(ReadingArguments, self.given).train_split is not None
        validates = splits or self.task.val_list is not None
        return [*names, *(f"val_{name}" for name in names if validates)]

    def training(self, parameters: Parameters) -> dict[str, Any]:
        """The options of a trial: those given, updated with its hyperparameters, as far as it reads them.

        It has a checkpoint after every epoch, so that a search that was killed loses no more than the running ones.
        """
        of_model = self.source.parameters
        options = {name: value for name, value in parameters.items() if name not in of_model}
        params = {name: value for name, value in parameters.items() if name in of_model}
        checked = self.line.checked(options, "the search space")
        given = {"checkpoint_interval": 1, **self.given}
        whole = {**given, **checked, "model_params": {**self.given.get("model_params", {}), **params}}
        return fitted(whole, whole, [name for name in CHOICES if name in options])

    def manager(self, comm: Any, parameters: Parameters, **options: Any) -> MPIManager:
        """The manager of a trial, or of one of its folds."""
        changes = {"output": None, "verbose": False, "report": False, "checkpoint": None, **self.device, **options}
        if self.search.n_fold > 1:
            changes |= self._fold(options["train_split"])
        return manager_of(self.line, self.training(parameters), comm, **changes)

    @property
    def folder(self) -> Path:
        """The output folder of the search."""
        name = f"{self.source.name}_{self.output.trial_name}_search" if self.output.trial_name else None
        return self.checkpoints.checkpoint or self.output.output / (name or f"{self.source.name}_search")

    def plan(self, space: Space) -> Plan:
        search = self.search
        searcher = search.searcher(space)
        seconds = {} if search.seconds is None else {"seconds": search.seconds}
        limits = Limits(search.target_objective, failures=search.max_failures, **seconds)
        names = ("hyper_opt", "pruner", "random_state", "n_fold", "fold_by", *SEARCHERS[search.hyper_opt].settings)
        shown = {name: getattr(search, name) for name in names}
        return Plan(
            searcher,
            pruner_of(search.pruner, self.task.training.epochs, searcher.trials),
            self.figure,
            limits=limits,
            folder=self.folder,
            restore=search.opt_restore,
            overwrite=self.output.overwrite,
            settings={**shown, "training": self.recorded(), "of the model": plain(self.source.defaults), **self.data()},
            files=SearchFiles(self.folder, f"search of {self.source.name}", self.command),
            shows=True,
            folds=search.n_fold,
        )

    def data(self) -> dict[str, str]:
        """What tells rank 0, which keeps the record, whether the data are still the same; the others do not look."""
        lists = {"--train-data": self.task.train_list, "--val-data": self.task.val_list}
        if world_comm().rank != 0:
            return {}
        return {flag: summary_of(files, flag) for flag, files in lists.items()}

    def recorded(self) -> dict[str, Any]:
        """The given options that trials depend on, in types that JSON supports."""
        return {name: plain(value) for name, value in self.given.items() if name not in NOT_OF_TRIALS}

    def command(self, trial: Trial) -> str:
        read, of_model = self.training(trial.parameters), self.source.parameters
        parameters = {name: value for name, value in trial.parameters.items() if name in read or name in of_model}
        given = {name: value for name, value in self.recorded().items() if name in read}
        given |= {"output": plain(self.given["output"])} if "output" in self.given else {}
        line = command_of(parameters, given, of_model)
        ranks = len(fold_groups(range(self.blocks.size), self.search.n_fold)[0].ranks)  # that train one fold
        return f"mpirun -np {ranks} {line}"


def combinations(values: Mapping[str, Sequence[Any]]) -> list[Parameters]:
    """All combinations of these values or, if there are more than COMBINED, so many at random."""
    if math.prod(map(len, values.values())) <= COMBINED:
        return [dict(zip(values, one, strict=True)) for one in product(*values.values())]
    draws = random.Random(0)
    return [{name: draws.choice(own) for name, own in values.items()} for _ in range(COMBINED)]


def shown(value: Any) -> str:
    """A value as text, rounded for reading; the files have all digits."""
    return f"{value:.4g}" if isinstance(value, float) else str(value)


def summary(search: Search, files: SearchFiles) -> str:
    """The text to print at the end: the best trial, and the files written."""
    best = search.best
    lines = ["no trial ended well"]
    if best is not None:
        values = ", ".join(f"{name}={shown(value)}" for name, value in best.parameters.items())
        lines = [
            f"best of {len(search.ended)} trials: #{best.number}, {search.figure.name} {best.figure:.4g} ({values})"
        ]
    lines += [f"ended early: {search.closing}"] if search.closing else []
    return "\n".join([*lines, *(f"  {path}" for path in files.left)])


def tell(search: Search, files: SearchFiles) -> None:
    """Print the summary. Raises Unwritten if a file of the search is missing."""
    print(summary(search, files), flush=True)
    if unwritten := joined([search.unwritten, files.unwritten]):
        raise unwritten


def dry_run(wanted: SearchConfig, space: Space, trials: int) -> None:
    """Print the search space, and a description of a typical trial, without training."""
    over, ranks = ", ".join(space.names), world_comm()
    if ranks.rank == 0:
        print(f"{wanted.source.name}: {wanted.blocks}, {trials} trials over {over}; each is like this one:", flush=True)
    if (told := rehearse(ranks, wanted.blocks, space, wanted.manager, wanted.search.n_fold)) is not None:
        print(told, flush=True)


def search(argv: Sequence[str] | None = None) -> None:
    line = command()
    given = run_on_all_sync(lambda: line.parse(argv), undo=lambda _: None)
    wanted = run_on_all_sync(lambda: SearchConfig(line, given), undo=lambda _: None)
    space = space_of_record(
        broadcast_result(lambda: wanted.space().recorded())
    )  # scikit-optimize takes seconds to import
    plan = run_on_all_sync(lambda: wanted.plan(space), undo=lambda _: None)
    wanted.device = device_on(world_comm(), wanted.blocks, wanted.devices)
    if wanted.output.dry_run:
        dry_run(wanted, space, plan.trials)
        return
    if world_comm().rank == 0:
        LOG.info("%s: %s, %d trials", wanted.source.name, wanted.blocks, plan.trials)
    checkpoints = plan.folder_of_checkpoints(wanted.checkpoints.checkpoint is not None)
    found = search_on(world_comm(), wanted.blocks, plan, wanted.manager, checkpoints)
    if found is not None and plan.files is not None:
        tell(found, plan.files)


def main(argv: Sequence[str] | None = None) -> NoReturn:
    run(PROG, partial(search, argv))


if __name__ == "__main__":
    main()
