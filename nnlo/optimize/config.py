"""Turns options into a search: its space, its plan, and the manager of each trial."""

from __future__ import annotations

import inspect
import json
import math
import random
from collections.abc import Iterable, Iterator, Mapping, Sequence, Sized
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import cached_property, partial
from itertools import product
from pathlib import Path
from typing import Any

from nnlo.data.datasets.wrappers import DatasetData
from nnlo.data.fold import Fold
from nnlo.data.lists import summarize_files
from nnlo.data.sources import open_data
from nnlo.errors import DataError, OptionsError
from nnlo.logs import LOG, configure_logging
from nnlo.manager import MPIManager
from nnlo.manager.checks import check_split
from nnlo.manager.provenance import fingerprint_data
from nnlo.model.manual.trial import takes_optimizers
from nnlo.model.spec import ModelSpec
from nnlo.optim.spec import MODEL_OPTIMIZER, is_torch_setting, takes_setting
from nnlo.optimize.arguments import ExampleArguments, SearchArguments, check_searcher_options
from nnlo.optimize.command import build_command
from nnlo.optimize.files import SearchFiles
from nnlo.optimize.journal import read_trial_journal
from nnlo.optimize.launch import divide_ranks
from nnlo.optimize.objective import BEST, LAST, FigureOfMerit
from nnlo.optimize.plan import SYNCHRONOUS_RECIPES, SearchPlan
from nnlo.optimize.pruners import pruner_of
from nnlo.optimize.reporting.progress import format_value
from nnlo.optimize.searchers import SEARCHERS
from nnlo.optimize.space import Condition, Dimension, Space
from nnlo.optimize.space_file import ALIASES, as_space, read_space
from nnlo.optimize.training.binding import FUNCTION_OPTIONS, FunctionArguments
from nnlo.optimize.training.checks import CheckingCallback, TrialChecks
from nnlo.optimize.training.cross_validation import FileFold, file_folds, fold_groups, pool_files
from nnlo.optimize.training.shared_objects import SharedObjects
from nnlo.optimize.trial import Parameters, Trial
from nnlo.options import build_options, flag_of, to_plain_value, unwrap_optional
from nnlo.resolve.option_set import OptionSet
from nnlo.resolve.training import ResolvedConfig, build_manager
from nnlo.runtime.launcher import launched_rank
from nnlo.runtime.scoped import collect_afterwards
from nnlo.runtime.status import supervised_status
from nnlo.runtime.supervision import find_supervisor
from nnlo.runtime.watchdog import Hung, interrupt_hangs, watched_build
from nnlo.storage.provenance import spell_params
from nnlo.topology import Topology
from nnlo.training.config.applicable import drop_inapplicable
from nnlo.training.config.checkpoint import CheckpointArguments
from nnlo.training.config.core import OptimizerArguments, OutputArguments, model_option_names, option_names
from nnlo.training.config.devices import DeviceArguments
from nnlo.training.config.faults import FaultToleranceArguments
from nnlo.training.config.ranks import RanksArguments
from nnlo.training.config.reading import DataLoadingArguments
from nnlo.training.config.tracking import TrackingArguments
from nnlo.training.metric_monitor import MeasuredNames, find_metric_name

#: Options that no trial's result depends on. They are not stored, and may differ when a search is resumed.
JOB_OPTIONS = {
    name
    for section in (
        SearchArguments,
        ExampleArguments,
        CheckpointArguments,
        OutputArguments,
        FaultToleranceArguments,
        DeviceArguments,
    )
    for name in option_names(section)
} - {"on_bad_file"} | {"track", "log_every"}
#: Options whose value decides which other options have an effect.
SELECTOR_OPTIONS = ("mode", "optimizer", "graph", "schedule")
#: Options of TrainingDriver that a search refuses.
SINGLE_TRAINING_OPTIONS = ("check_data", "report", "save_model", "restore", "keep_best")
#: The most combinations of other options with which a value of the search space is checked.
MAX_COMBINATIONS = 64


class SearchConfig:
    """The search that the options describe, on one rank. Creating it also sets up the log.

    Args:
        option_set: Declares the options.
        user_options: The options that the user has given, by name.
        comm: The communicator of all ranks of the search.
        source: The model and its data, unless the options name them.

    Attributes:
        blocks: The division of the ranks; None for a search in one process.
        resolved: The model, the data and the training options that all trials share.
        space: The search space, once it is loaded or assigned.
        device_options: This rank's device, as arguments of its trials' managers; empty until it is assigned.

    Raises:
        OptionsError: If the search cannot work.
    """

    space: Space
    _keeps_mode = False

    def __init__(
        self, option_set: OptionSet, user_options: Mapping[str, Any], comm: Any, source: ModelSpec | None = None
    ) -> None:
        self._option_set = option_set
        self.rank: int = getattr(comm, "rank", 0)
        self.search = build_options(SearchArguments, user_options)
        check_searcher_options(self.search.hyper_opt, user_options)
        self._options = {**user_options, **build_options(ExampleArguments, user_options).as_model_option(user_options)}
        self.output = build_options(OutputArguments, user_options)
        self.checkpoints = build_options(CheckpointArguments, user_options)
        for name in SINGLE_TRAINING_OPTIONS:
            if name in user_options:
                advice = "give --opt-restore to go on with a search" if name == "restore" else "drop it"
                raise OptionsError(f"{flag_of(name)} is for one training: {advice}")
        if source is None or user_options.keys() & {"log_level", "log_file"}:  # a program may have a log of its own
            configure_logging(self.output.level, self.output.log_file, launched_rank())
        self._trackers = build_options(TrackingArguments, user_options).track
        is_log_read = any(map(user_options.get, ("tensorboard", "callback", "callbacks")))
        if user_options.get("log_every") and not is_log_read and self.rank == 0:
            LOG.warning("log_every has no effect in a search, which records its trials by epoch: drop it")
        self.resolved = self._resolve_shared(source)
        self.source = self.resolved.source
        find_supervisor(self.folder)
        if supervised_status() and not self.search.opt_restore:
            raise OptionsError("nnlo supervise starts the same command again after a failure: give it --opt-restore")
        if "model_params" in self.source.defaults:
            self._options = {"model_params": self.source.defaults["model_params"], **self._options}
        self.blocks = divide_ranks(comm, self.search.block_size)
        self.devices = build_options(DeviceArguments, user_options)
        self.device_options: dict[str, Any] = {}
        self.objective = self._choose_objective()
        self._checks = TrialChecks(self.objective)
        self._check_folds()

    @cached_property
    def _shared(self) -> SharedObjects:
        return SharedObjects([self.source.build, self.source.training_step, self.source.validation_step])

    def _resolve_shared(self, source: ModelSpec | None) -> ResolvedConfig:
        """Load the model and find its data, with the options that all trials share. Raises OptionsError."""
        return ResolvedConfig.of(self._option_set, self._options, source)

    def _choose_objective(self) -> FigureOfMerit:
        """The figure of merit that is given, else the model's, else the validation loss. Raises OptionsError."""
        of_model = self.source.figure_of_merit
        is_given = "figure_of_merit" in self._options
        measured = self._metric_names()
        objective = FigureOfMerit.of(self.search.figure_of_merit if is_given or not of_model else of_model, measured)
        if find_metric_name(objective.name, measured) or not self._may_measure_more():
            objective.check(measured)
        if self._has_manual_step() and objective.name.endswith("loss"):
            problem = f"{objective.name} says little of networks that train against each other"
            if of_model and objective.name != of_model.partition(",")[0]:
                raise OptionsError(f"--figure-of-merit {problem}: drop it, to search by {of_model}")
            if not (is_given or of_model) and launched_rank() == 0:
                LOG.warning("%s: for a GAN, name a metric of its samples with --figure-of-merit", problem)
        return objective

    def _has_manual_step(self) -> bool:
        """Whether the step takes the optimizers, and not a searched value, as its third argument."""
        source = self.source
        if takes_optimizers(source.training_step):
            with suppress(OptionsError):  # which the check of the space reports
                source = FunctionArguments(source, {}, dict.fromkeys(self._read_space().names)).bind_source(source)
        return takes_optimizers(source.training_step)

    def _may_measure_more(self) -> bool:
        """Whether only a trial can tell what is measured: with a step of the user's, or a model's own metrics."""
        if self.source.training_step or self.source.validation_step:
            return True
        with suppress(OptionsError, Hung):  # which a trial, or the check of the space, reports
            space = self.load_space()
            first = space.drop_unused({dimension.name: dimension.grid(2)[0] for dimension in space.dimensions})
            params = self.trial_options(first, binds=False)["model_params"]
            with self._trying_model(self.search.limits.trial_seconds):
                return self._has_own_metrics(params)
        return False

    def _has_own_metrics(self, params: Mapping[str, Any]) -> bool:
        model = self.source.get_model(**params)
        self._shared.note_outputs(model)
        return hasattr(model, "compute_metrics")

    @contextmanager
    def _trying_model(self, seconds: float) -> Iterator[None]:
        """A context for building a model before the search, which leaves no trace and has the time limit of a trial."""
        with collect_afterwards():
            self._shared.begin_trial()
            try:
                with interrupt_hangs(seconds), watched_build():
                    yield
            finally:
                self._shared.restore()

    # The search space.

    def load_space(self) -> Space:
        """Read the search space from --search-space, or else from the model, and check it. Raises OptionsError."""
        aliases = {alias: name for alias, name in ALIASES.items() if alias not in self.source.parameters}
        self.space = Space(
            replace(
                dimension,
                name=aliases.get(dimension.name, dimension.name),
                when={aliases.get(name, name): values for name, values in dimension.when.items()},
            )
            for dimension in self._read_space().dimensions
        )
        self._check_names(self.space.names)
        self._check_values(self.space)
        stored = read_trial_journal(self.folder) if self.folder and self.search.opt_restore else None
        if stored is None or self.space.differences(stored.settings.get("space", [])):  # else it keeps its points
            self.space = Space(replace(one, when=self._infer_condition(one)) for one in self.space.dimensions)
        return self.space

    def _read_space(self) -> Space:
        if self.search.search_space is not None:
            return read_space(self.search.search_space)
        return as_space(self.source.parameter_range, f"model '{self.source.name}'")

    def _searchable_options(self) -> set[str]:
        """The options that a search space may set."""
        return model_option_names()

    def _find_setting(self, name: str) -> tuple[str, str] | None:
        """The option and its key that a searched name sets, as ("optimizer_params", "eps"); None for an option."""
        if name in self.source.parameters:
            return "model_params", name
        if name in self._searchable_options():
            return None
        option, _, key = name.rpartition(".")
        return option or "optimizer_params", key

    def _check_names(self, names: Sequence[str]) -> None:
        groups = [name for name in model_option_names() if unwrap_optional(self._option_set.hint(name))[0] is dict]
        for name in names:
            option, dot, _ = name.partition(".")
            if dot and option not in groups:
                raise OptionsError(
                    f"the search space has {name}: before a dot, write one of {', '.join(sorted(groups))}"
                )
        optimizers = [options.get("optimizer", "") for options in self._list_function_choices()]
        classes = [one for one in optimizers if inspect.isclass(getattr(one, "func", one))]
        unknown = [name for name in self._list_unknown(names) if not self._find_takers(name)]
        if unknown := [name for name in unknown if not any(takes_setting(one, name) for one in classes)]:
            parameters = ", ".join(self.source.parameters) or "none"
            raise OptionsError(
                f"the search space has {', '.join(unknown)}, which is neither a parameter of model "
                f"'{self.source.name}' ({parameters}) nor an option of training or of torch's optimizers: "
                "rename or drop it, or give an optimizer, scheduler, loss or step function that takes it"
            )

    def _list_unknown(self, names: Iterable[str]) -> list[str]:
        """The names that neither the model, the training nor any of torch's optimizers has."""
        known = {*self.source.parameters, *self._searchable_options()}
        return [name for name in names if not (name in known or "." in name or is_torch_setting(name))]

    def _list_function_choices(self) -> list[dict[str, Any]]:
        """The options, once for each combination of the searched optimizers, schedulers, losses and steps."""
        names = [name for name in self.space.names if name in FUNCTION_OPTIONS and not self._find_setting(name)]
        points = _combinations({name: self.space.by_name[name].grid(2) for name in names})
        return [self._options | self.space.decode(point) for point in points]

    def _find_takers(self, name: str) -> set[str]:
        """The functions that get a searched name in some trial."""
        unknown = self._list_unknown([name])
        choices = (FunctionArguments(self.source, one, {name: None}, unknown) for one in self._list_function_choices())
        return {role for arguments in choices for role in arguments.takers(name)}

    def _warn_of_different_losses(self) -> None:
        """Say so if a searched name changes how the loss that ranks the trials is computed."""
        roles = {"loss", "step", "class_weights", "ignore_label"}
        if self.objective.name != "loss":
            roles = {"validation_step"} if self.source.validation_step else roles | {"validation_step"}
        for name in self._list_varying():
            if (name in roles and not self._find_setting(name)) or self._find_takers(name) & roles:
                self._checks.report_different_losses(f"the searched {name}", warns=self.rank == 0)

    def _warn_of_ambiguous_names(self) -> None:
        """Say so if another function takes a name away from the optimizer, as a loss with an eps does."""
        optimizer = build_options(OptimizerArguments, *self.resolved.layers).optimizer
        if self.rank or optimizer == MODEL_OPTIMIZER or not isinstance(optimizer, str | type):
            return
        for name in self.space.names:
            takers = self._find_takers(name) - {"optimizer", "worker_optimizer"}
            if takers and name != "lr" and takes_setting(optimizer, name):
                LOG.warning(
                    "%s goes to the %s: for the optimizer's, write optimizer_params.%s", name, min(takers), name
                )

    def _list_varying(self) -> list[str]:
        return [dimension.name for dimension in self.space.dimensions if dimension.size != 1]

    def _check_values(self, space: Space) -> None:
        """Raises OptionsError for an option or a value that no trial can have, whatever the others are."""
        grids = {
            dimension.name: dimension.grid(2)
            for dimension in space.dimensions
            if dimension.name not in self.source.parameters
        }
        for name, values in grids.items():
            for value in values:
                points = _combinations({**grids, **space.conditions[name], name: [value]})
                self._check_option_is_used(name, [space.drop_unused(point) for point in points])

    def _infer_condition(self, dimension: Dimension) -> Condition:
        """A dimension's condition, narrowed to the searched optimizers, modes, graphs and schedules that read it."""
        condition = dict(self.space.conditions[dimension.name])
        selectors = [*SELECTOR_OPTIONS, *sorted(self._find_takers(dimension.name))]
        axes = {
            name: self.space.by_name[name].grid(2)
            for name in selectors
            if name in self.space.names and name not in self.source.parameters and not self.space.conditions[name]
        }
        axes[dimension.name] = dimension.grid(2)
        points = (dict(zip(axes, values, strict=True)) for values in product(*axes.values()))
        reading = [point for point in points if self._is_read(dimension.name, point)]
        for name, values in axes.items():
            read = [value for value in values if any(point[name] == value for point in reading)]
            if name != dimension.name and len(read) < len(values):
                condition[name] = [value for value in read if value in condition.get(name, read)]
        return condition

    def _is_read(self, name: str, parameters: Parameters) -> bool:
        """Whether a function or the options of a trial have what the search space calls `name`."""
        if self._function_arguments(parameters).takers(name):
            return True
        options = self.trial_options(parameters, binds=False)
        if setting := self._find_setting(name):
            return setting[1] in options.get(setting[0], {})
        return name in options

    def _check_option_is_used(self, name: str, points: Sequence[Parameters]) -> None:
        """Raises OptionsError unless one of these points gives a valid trial that reads the option `name`."""
        problems = []
        for parameters in points:
            options = self.trial_options(parameters, binds=False)
            if any("loss" in self._find_takers(one) for one in self.space.names):
                options.pop("loss", None)  # which only a whole point can create
            try:
                self._resolve(options).algo()
            except OptionsError as error:
                problems.append(str(error))
            else:
                if self._is_read(name, parameters):
                    return
                problems.append("no trial would read it: drop it")
        raise OptionsError(f"the search space has {name} {format_value(points[0][name])}: {problems[0]}")

    # The data and the metrics of trials.

    def _check_folds(self) -> None:
        train_split = build_options(DataLoadingArguments, self._options).train_split
        if self.search.n_fold > 1 and train_split is not None:
            raise OptionsError("--n-fold splits the data by itself: drop --train-split")
        check_split(train_split, self.resolved.val_list, self.resolved.val_set)
        if self.search.fold_by == "files" and self.resolved.train_set is not None:
            raise OptionsError("--fold-by files: get_datasets() returns no files: give --fold-by samples")
        if self.search.fold_by == "files":
            self._file_folds()

    def _file_folds(self) -> list[FileFold]:
        """The folds, made of whole files. Raises OptionsError if there are fewer files than folds."""
        files = pool_files(self.resolved.train_list, self.resolved.val_list)
        return file_folds(files, self.search.n_fold, self.resolved.training.seed)

    def _fold_data(self, fold: Fold) -> dict[str, Any]:
        """The training and validation data of a fold, as arguments of its manager."""
        if self.search.fold_by == "files":
            files = self._file_folds()[fold.number]
            return {"train_list": list(files.train_files), "val_list": list(files.val_files), "train_split": None}
        if self.resolved.train_set is not None:
            return {"val_list": None}
        return {"train_list": pool_files(self.resolved.train_list, self.resolved.val_list), "val_list": None}

    def _metric_names(self) -> list[str]:
        """The names of the losses and metrics that a trial reports."""
        splits_data = (
            self.search.n_fold > 1 or build_options(DataLoadingArguments, self._options).train_split is not None
        )
        validates = splits_data or self.resolved.val_list is not None or self.resolved.val_set is not None
        resolved = self.resolved
        if inspect.isclass(loss := resolved.algo_objects.get("loss")):  # whose arguments may be searched
            resolved = replace(resolved, algo_objects={**resolved.algo_objects, "loss": partial(loss)})
        return MeasuredNames(resolved.algo().with_model_metrics(self.source.metrics).metrics, validates)

    # A single trial.

    def _function_arguments(self, parameters: Parameters) -> FunctionArguments:
        values = self.space.decode(parameters)
        chosen = {name: values[name] for name in FUNCTION_OPTIONS if name in values and not self._find_setting(name)}
        return FunctionArguments(self.source, self._options | chosen, values, self._list_unknown(values))

    def trial_options(self, parameters: Parameters, binds: bool = True) -> dict[str, Any]:
        """The user's options, updated with a trial's hyperparameters, without those that the trial does not read.

        By default a trial has a checkpoint after every epoch, so that a killed search loses only the running epochs.
        `binds` fills in the searched arguments of the options that are functions, which needs a whole point.
        """
        values = self.space.decode(parameters)
        arguments = self._function_arguments(parameters)
        for name in values.keys() - set(self.source.parameters):
            is_option = self._find_setting(name) is None
            is_for_other_trials = not is_option and self._find_takers(name) - {"optimizer"}
            if arguments.withholds(name) or is_for_other_trials:
                del values[name]
        settings = {name: setting for name in values if (setting := self._find_setting(name))}
        searched = self._check_searched({name: value for name, value in values.items() if name not in settings})
        options = {"checkpoint_interval": 1, "model_params": {}, **self._options, **searched}
        for option in searched.keys() & {"model_params", "optimizer_params"}:
            options[option] = {**self._options.get(option, {}), **searched[option]}
        for name, (option, key) in settings.items():
            if (
                option == "optimizer_params"
                and "optimizer" in searched
                and not takes_setting(options["optimizer"], key)
            ):
                continue
            if option not in options:  # the other settings remain those that the model suggests
                layers = self._resolve(options).layers
                options[option] = next((layer[option] for layer in layers if option in layer), {})
            options[option] = {**options[option], key: values[name]}
        options = self._drop_unread(options, [name for name in SELECTOR_OPTIONS if name in searched])
        if binds:
            options |= {name: function for name, function in arguments.bind_options().items() if name in options}
        return options

    def _check_searched(self, options: Mapping[str, Any]) -> dict[str, Any]:
        """Convert and check the options that a point of the space sets. Raises OptionsError."""
        return self._option_set.checked(options, "the search space")

    def _drop_unread(self, options: Mapping[str, Any], searched: Sequence[str]) -> dict[str, Any]:
        """The options without those that a trial's value of a `searched` option leaves without effect."""
        return drop_inapplicable(options, options, searched)

    def _resolve(self, options: Mapping[str, Any]) -> ResolvedConfig:
        """The model and the data of the search, with the options of a trial. Raises OptionsError."""
        return self.resolved.with_options(self._option_set, options)

    def build_manager(self, comm: Any, parameters: Parameters, **options: Any) -> MPIManager:
        """Build the manager of a trial, or of one of its folds, on the ranks of `comm`."""
        self._shared.begin_trial()
        manager = self._create_manager(comm, parameters, self._manager_arguments(options))
        manager.after_trial.callback(self._shared.restore)
        values = self.space.decode({name: parameters[name] for name in self._list_varying() if name in parameters})
        scheduled = [name for name in values if "scheduler" in self._find_takers(name)]
        manager.callbacks.append(CheckingCallback(self._checks, values, scheduled))
        return manager

    def _create_manager(self, comm: Any, parameters: Parameters, overrides: Mapping[str, Any]) -> MPIManager:
        options = self.trial_options(parameters, binds=False)
        if self.resolved.train_set is not None or self.resolved.val_set is not None:  # loaded once for all trials
            resolved = self._resolve(options)
        else:
            resolved = ResolvedConfig.of(self._option_set, options)
        if self.search.n_fold > 1:
            resolved = replace(resolved, val_set=None)
        arguments = self._function_arguments(parameters)
        source = arguments.bind_source(resolved.source)
        resolved = replace(resolved, source=source, algo_objects=arguments.bind_options())
        return build_manager(self._option_set, options, comm, resolved, **overrides)

    def _manager_arguments(self, given: Mapping[str, Any]) -> dict[str, Any]:
        """The arguments of `build_manager` that override a trial's options, with those that its trainer has `given`."""
        overrides: dict[str, Any] = {"output": None, "verbose": False, "report": False, "checkpoint": None, "track": ()}
        overrides["is_batch_searched"] = "batch" in self.space.names
        overrides["is_trial"] = True
        overrides["keeps_mode"] = self._keeps_mode
        overrides |= self.device_options
        overrides |= given
        if overrides["output"] is None:  # the name is that of the search
            overrides["trial_name"] = None
        if overrides["checkpoint"] is None:
            overrides["checkpoint_interval"] = CheckpointArguments.checkpoint_interval
        if self.search.n_fold > 1:
            overrides |= self._fold_data(given["train_split"])
        return overrides

    def topology(self, ranks: int) -> Topology:
        """The roles of so many ranks in a training of this search. Raises OptionsError if they cannot take them."""
        given = build_options(RanksArguments, self._options)
        return Topology.of(ranks, given.n_masters, given.n_processes, given.n_servers)

    def trial_command(self, trial: Trial) -> str:
        """The shell command that trains a trial again, on as many ranks as trained it or one of its folds."""
        try:
            json.dumps(self.space.decode(trial.parameters))
        except TypeError:
            return f"echo 'trial {trial.number} has a Python object as a choice, which no command can give' >&2; false"
        if taken := list(filter(self._function_arguments(trial.parameters).takers, trial.parameters)):
            advice = f"make the values of trial {trial.number} its defaults"
            return f"echo 'no flag gives {taken[0]} to a function: {advice}' >&2; false"
        used = self.trial_options(trial.parameters)
        options = {name: value for name, value in self._stored_options().items() if name in used}
        parameters = {}
        for name in trial.parameters:
            option, _ = self._find_setting(name) or (name, "")
            if name in self.source.parameters:
                parameters[name] = to_plain_value(self.space.decode(trial.parameters)[name])
            elif option in used:
                parameters[option] = to_plain_value(used[option])
        if self._keeps_mode and self.blocks:
            options["mode"] = self.resolved.training.mode
        if "output" in self._options:
            options["output"] = to_plain_value(self._options["output"])
        command = build_command(parameters, options, self.source.parameters)
        if self.blocks is None:
            return command
        ranks = len(fold_groups(range(self.blocks.size), self.search.n_fold, self.topology)[0].ranks)
        return f"mpirun -np {ranks} {command}"

    # The whole search.

    @property
    def folder(self) -> Path | None:
        """The output folder of the search; None if it writes no files."""
        stem = f"{self.source.name}_{self.output.trial_name}" if self.output.trial_name else self.source.name
        return self.checkpoints.checkpoint or self.output.output / f"{stem}_search"

    def follow_stored_search(self, comm: Any) -> None:
        """Have a search that began with asynchronous trials go on with such trials. All ranks of `comm` call this."""
        if self.rank == 0 and self.folder and self.search.opt_restore:
            with suppress(DataError):  # which the dispatcher reports
                stored = read_trial_journal(self.folder)
                self._keeps_mode = stored is not None and SYNCHRONOUS_RECIPES not in stored.settings
        if self.blocks is not None:
            self._keeps_mode = comm.bcast(self._keeps_mode)

    def build_plan(self, space: Space, verbose: bool = True) -> SearchPlan:
        """Describe the search over `space`. Raises OptionsError."""
        self._warn_of_different_losses()
        self._warn_of_ambiguous_names()
        search = self.search
        searcher = search.build_searcher(space)
        names = ("hyper_opt", "pruner", "random_state", "n_fold", "fold_by", *SEARCHERS[search.hyper_opt].settings)
        return SearchPlan(
            searcher,
            pruner_of(search.pruner, self.resolved.training.epochs, searcher.trials),
            replace(self.objective, rank_by=BEST if self._stops_early(space) else LAST),
            limits=search.limits,
            folder=self.folder,
            restore=search.opt_restore,
            overwrite=self.output.overwrite,
            settings={  # the keys are stored in the journal
                **{name: getattr(search, name) for name in names},
                "training": self._stored_options(),
                SYNCHRONOUS_RECIPES: True,
                "of the model": to_plain_value(self.source.defaults),
                **self._data_summaries(),
                "provenance": self._describe_provenance(space),
            },
            files=None if self.folder is None else self._build_files(self.folder),
            verbose=verbose,
            folds=search.n_fold,
            topology=self.topology,
            rank_by=search.rank_by,
            trackers=self._trackers,
            name="_".join(filter(None, (self.source.name, self.output.trial_name, "search"))),
        )

    def _build_files(self, folder: Path) -> SearchFiles:
        return SearchFiles(folder, f"search of {self.source.name}", self.trial_command)

    def _stops_early(self, space: Space) -> bool:
        """Whether trials stop when they no longer improve, and so end with some of their worst epochs."""
        return "early_stopping" in space.names or self.resolved.training.early_stopping is not None

    def _data_summaries(self) -> dict[str, str]:
        """Summaries of the data files, to notice changes on resuming. Only rank 0 needs them, for the journal."""
        if self.rank != 0 or self.folder is None:
            return {}
        lists = {"--train-data": self.resolved.train_list, "--val-data": self.resolved.val_list}
        return {flag: summarize_files(files, flag) for flag, files in lists.items()}

    def _describe_provenance(self, space: Space) -> dict[str, Any]:
        """What trials take from the model file: defaults, and data that are no files. Only rank 0 needs that."""
        if self.rank != 0 or self.folder is None:
            return {}
        chosen = {*space.names, *self._options.get("model_params", {})}
        params = spell_params(
            {name: value for name, value in self.source.default_params.items() if name not in chosen}, {}
        )
        fingerprints = {}
        for name, dataset in {"training": self.resolved.train_set, "validation": self.resolved.val_set}.items():
            if dataset is not None:
                data = open_data(dataset, self.resolved.sample_keys(warns=False))
                samples = None
                if isinstance(data, DatasetData) and data.sampler:  # whose batches depend on the trial
                    data = DatasetData(data.dataset, 1)
                if isinstance(data, DatasetData) and isinstance(data.dataset, Sized):
                    samples = len(data.dataset)
                fingerprints[name] = [samples, fingerprint_data(data)]
                data.close_files()
        return {"model_params": params, "data": fingerprints}

    def _stored_options(self) -> dict[str, Any]:
        """The user's options that trials depend on, in types that JSON supports."""
        return {name: to_plain_value(value) for name, value in self._options.items() if name not in JOB_OPTIONS}


def _combinations(grids: Mapping[str, Sequence[Any]]) -> list[Parameters]:
    """All combinations of these values or, if there are more than MAX_COMBINATIONS, that many at random."""
    if math.prod(map(len, grids.values())) <= MAX_COMBINATIONS:
        return [dict(zip(grids, values, strict=True)) for values in product(*grids.values())]
    rng = random.Random(0)
    return [{name: rng.choice(values) for name, values in grids.items()} for _ in range(MAX_COMBINATIONS)]
