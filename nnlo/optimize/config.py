"""Turns options into a search: its space, its plan, and the manager of each trial."""

from __future__ import annotations

import sys
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import cached_property, partial
from pathlib import Path
from typing import Any

from torch import nn

from nnlo.adapter import adapter_of
from nnlo.comm.base import World
from nnlo.comm.virtual import VirtualWorld
from nnlo.comm.virtual.local import LocalWorld
from nnlo.data.cut import SampleSizes
from nnlo.data.fold import Fold
from nnlo.errors import DataError, OptionsError
from nnlo.logs import LOG, configure_logging
from nnlo.manager import MPIManager
from nnlo.manager.devices import DeviceAssignment, options_for_hogwild
from nnlo.model import load_model
from nnlo.model.manual.trial import takes_optimizers
from nnlo.model.spec import ModelSpec
from nnlo.optimize.arguments import ExampleArguments, SearchArguments, check_searcher_options
from nnlo.optimize.files import SearchFiles, holds_work, read_search_to_resume
from nnlo.optimize.journal import JournalContents, read_trial_journal
from nnlo.optimize.launch import assign_device, divide_ranks
from nnlo.optimize.objective import BEST, DEFAULT_OBJECTIVE, LAST, RESOURCES, FigureOfMerit, choose_objectives
from nnlo.optimize.plan import SearchPlan
from nnlo.optimize.pruners import Pruner, pruner_of
from nnlo.optimize.pruners.validated import ValidatedEpochsPruner
from nnlo.optimize.searchers import SEARCHERS
from nnlo.optimize.space import Space
from nnlo.optimize.space_file import ALIASES, as_space, read_space
from nnlo.optimize.training.allocation import Allocation, BlockRoles
from nnlo.optimize.training.binding import FunctionArguments
from nnlo.optimize.training.command import build_trial_command, choose_final_weights
from nnlo.optimize.training.costs import CostFunction, CostMeter, is_taken
from nnlo.optimize.training.cross_validation import check_fold_data, choose_fold_data, fold_groups
from nnlo.optimize.training.length import TrialLengths
from nnlo.optimize.training.names import SearchedNames
from nnlo.optimize.training.options import SELECTOR_OPTIONS, TrialOptions
from nnlo.optimize.training.shared_objects import DataState, SharedObjects
from nnlo.optimize.training.space_checks import (
    LOSSES,
    SpaceChecks,
    check_objectives,
    describe_compiled_loss,
    list_probe_points,
)
from nnlo.optimize.training.stored import (
    JOB_OPTIONS,
    PRUNER_EPOCHS,
    SEED_OF_BUILD,
    SHARES_BATCHES,
    VALIDATES_ALIKE,
    check_stored_files,
    describe_provenance,
    summarize_data_files,
)
from nnlo.optimize.training.trial_checks import TrialChecks, build_algo, check_split_of_weights, check_validation_files
from nnlo.optimize.trial import Parameters, Trial
from nnlo.options import build_options, flag_of, to_plain_value
from nnlo.resolve.defaults import select_compiled_optimizer
from nnlo.resolve.fit import plain_options
from nnlo.resolve.option_set import OptionSet
from nnlo.resolve.overrides import log_overrides
from nnlo.resolve.readers import VAL_NAME_OPTIONS
from nnlo.resolve.training import ResolvedConfig, build_manager, may_compile_optimizer
from nnlo.runtime.launcher import launched_rank
from nnlo.runtime.rng import RngState
from nnlo.runtime.scoped import collect_afterwards
from nnlo.runtime.status import supervised_status
from nnlo.runtime.supervision import find_supervisor
from nnlo.runtime.watchdog import Hung, interrupt_hangs, watched_build
from nnlo.topology import Blocks
from nnlo.training.algo import Algo
from nnlo.training.config.checkpoint import CheckpointArguments
from nnlo.training.config.core import SPLIT_MODE, ModelArguments, OutputArguments, model_option_names, option_names
from nnlo.training.config.devices import DeviceArguments
from nnlo.training.config.monitoring import TrackingArguments
from nnlo.training.config.reading import DataLoadingArguments
from nnlo.training.config.weights import ScoreArguments
from nnlo.training.metric_monitor import MeasuredNames, find_metric_name

#: Options of TrainingDriver that a search refuses.
SINGLE_TRAINING_OPTIONS = ("check_data", "report", "save_model", "restore", "keep_best")
#: Options whose names models use too, such as `warmup_steps`. A function that takes such a name gets the value alone.
YIELDING_OPTIONS = (
    "sample_sizes",
    "output_kind",
    "class_axis",
    "restore_best_weights",
    "share_validation",
    "val_batch",
    "warmup_steps",
    "validation_freq",
    "min_delta",
    "shuffle_shards",
    "drop_last",
    "cycle_data",
    "read_threads",
    *option_names(ScoreArguments),
)


def _override_outputs(given: Mapping[str, Any]) -> dict[str, Any]:
    """The `given` arguments of a trial's manager, with those that leave all other output to the search."""
    overrides: dict[str, Any] = {"output": None, "verbose": False, "report": False, "checkpoint": None, "track": ()}
    overrides |= {"is_trial": True, **given}
    if overrides["output"] is None:  # the name is that of the search
        overrides["trial_name"] = None
    if overrides["checkpoint"] is None:
        overrides["checkpoint_interval"] = CheckpointArguments.checkpoint_interval
    return overrides


class SearchConfig:
    """The search that the options describe, on one rank. Creating it also sets up the log, and may raise OptionsError.

    Args:
        source: The model and its data, unless the options name them.
        waits_for_device: Whether the caller calls `complete`, once this rank has its device.

    Attributes:
        blocks: The division of the ranks; None for a search in one process.
        resolved: The model, the data and the training options that all trials share.
        space: The search space, once it is loaded or assigned.
        device_options: This rank's device, as arguments of its trials' managers; empty until it is assigned.
        unshared_gpus: The ranks that have a GPU to themselves.
    """

    space: Space
    _has_command = True  # whether a command line can repeat a trial

    def __init__(
        self,
        option_set: OptionSet,
        user_options: Mapping[str, Any],
        comm: Any,
        source: ModelSpec | None = None,
        waits_for_device: bool = False,
    ) -> None:
        self._option_set = option_set
        self._world = comm if isinstance(comm, World) else None
        self.rank: int = getattr(comm, "rank", 0)
        self.search = build_options(SearchArguments, user_options)
        check_searcher_options(self.search.hyper_opt, user_options)
        self._options = {**user_options, **build_options(ExampleArguments, user_options).as_model_option(user_options)}
        if not isinstance(sizes := user_options.get("sample_sizes"), str | None):
            self._options["sample_sizes"] = SampleSizes.of(sizes).values  # of an array, the journal has a checksum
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
        self._data_state = DataState([self.resolved.train_set, self.resolved.val_set])
        if source is None:
            log_overrides(option_set, self.resolved)
        find_supervisor(self.folder)
        if supervised_status() and not self.search.opt_restore:
            raise OptionsError("nnlo supervise starts the same command again after a failure: give it --opt-restore")
        if "model_params" in self.source.defaults:
            self._options = {"model_params": self.source.defaults["model_params"], **self._options}
        self.roles = BlockRoles.of(plain_options(self._options), self.search.n_fold)
        block_size = self.search.block_size if "block_size" in user_options else None
        self.blocks = divide_ranks(comm, block_size, bool(self.roles.options.split_batches))
        self.devices = build_options(DeviceArguments, user_options)
        if self.blocks is not None:
            self.roles.check(self.blocks)
            if any(layer.get("hogwild") for layer in self.resolved.layers):
                self.devices = options_for_hogwild(self.devices, warns=self.rank == 0)
        self.device_options: dict[str, Any] = {}
        self.unshared_gpus: Collection[int] = ()
        if not waits_for_device:
            self.complete(source is None and self.file_compiles_optimizer())

    def complete(self, selects_compiled: bool) -> None:
        """Choose the optimizer and the objectives, which may build a model. Raises OptionsError.

        `selects_compiled` is what `file_compiles_optimizer` has returned, on any rank.
        """
        self._selects_compiled = selects_compiled
        if selects_compiled:
            selection = select_compiled_optimizer(self.resolved.training.mode)
            self.resolved = self.resolved.with_options(self._option_set, self._options | selection)
        default = self.source.figure_of_merit or DEFAULT_OBJECTIVE
        self.objective = choose_objectives(self._options, default, self._parse_objective)
        check_fold_data(self.search, self.resolved, self._options)
        if self.rank == 0 and self.search.n_fold > 1 and self.resolved.has_separate_validation:
            LOG.warning(
                "--n-fold divides the training data, and does not use the validation data: drop those, or add "
                "them to the training data"
            )

    @cached_property
    def _shared(self) -> SharedObjects:
        return SharedObjects([self.source.build, self.source.training_step, self.source.validation_step])

    def _resolve_shared(self, source: ModelSpec | None) -> ResolvedConfig:
        """Load the model and find its data, with the options that all trials share. Raises OptionsError."""
        return ResolvedConfig.of(self._option_set, self._options, source)

    def _parse_objective(self, text: str, flag: str) -> FigureOfMerit:
        """One objective. Raises OptionsError if trials cannot be compared by it."""
        of_model = self.source.figure_of_merit
        # Only the loss and the metrics count here. The other options may need the searched values to fit.
        names = option_names(ModelArguments)
        layers = [{name: layer[name] for name in names & layer.keys()} for layer in self.resolved.layers]
        measured = self._metric_names(build_algo(replace(self.resolved, layers=layers)))
        costs = self._find_costs(measured)
        measured += costs
        objective = FigureOfMerit.of(text, measured, flag, costs)
        if find_metric_name(objective.name, [*measured, *RESOURCES]) or not self._may_measure_more():
            objective.check(measured)
        is_other_loss = of_model and objective.name.endswith("loss") and objective.name != of_model.partition(",")[0]
        if is_other_loss and self._has_manual_step():
            problem = f"{objective.name} says little of networks that train against each other"
            raise OptionsError(f"{flag} {problem}: drop it, to search by {of_model}")
        return objective

    def _find_costs(self, measured: Collection[str]) -> dict[str, CostFunction]:
        """The costs that the model offers as objectives, beside the `measured` losses and metrics."""
        return {name: function for name, function in self.source.costs.items() if not is_taken(name, measured)}

    def _choose_costs(self) -> dict[str, CostFunction]:
        """The costs that trials compute."""
        return {one.name: self.source.costs[one.name] for one in self.objective.all if one.is_of_model}

    def _metric_names(self, algo: Algo) -> list[str]:
        """The names of the losses and metrics that a trial with this algorithm reports."""
        splits = self.search.n_fold > 1 or build_options(DataLoadingArguments, self._options).train_split is not None
        validates = splits or self.resolved.val_list is not None or self.resolved.val_set is not None
        return MeasuredNames(algo.with_model_metrics(self.source.metrics).metrics, validates)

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
            if "metrics" in space.names:
                return True
            first = space.drop_unused({dimension.name: dimension.grid(2)[0] for dimension in space.dimensions})
            params = self.trial_options.build(first, binds=False)["model_params"]
            with self._trying_model(self.search.limits.trial_seconds):
                return hasattr(self._build_and_note(params), "compute_metrics")
        return True

    def _build_and_note(self, params: Mapping[str, Any]) -> nn.Module:
        model = self.source.get_model(**params)
        self._shared.note_outputs(model)
        return model

    def file_compiles_optimizer(self) -> bool:
        """Whether the model file compiles an optimizer of Keras that trials are to use, since no other is named."""
        if not may_compile_optimizer(self._option_set, self._options, self.source):
            return False
        with suppress(OptionsError):  # which the check of the space reports
            self.space = self._rename_aliases(self._read_space())
            options = TrialOptions(self._option_set, self.resolved, self._names)
            for point in list_probe_points(self.space):
                with suppress(OptionsError, Hung), self._trying_model(self.search.limits.trial_seconds):
                    params = options.build(point, binds=False)["model_params"]
                    return adapter_of(self._build_and_note(params)).compiled.get("optimizer") is not None
        return False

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
        self.space = self._rename_aliases(self._read_space())
        checks = SpaceChecks(self.trial_options)
        checks.check_names()
        checks.check_values()
        checks.check_fixed_options()
        if stored := self._read_journal():  # its release may have inferred fewer conditions, and it keeps its points
            selectors = [name for name in SELECTOR_OPTIONS if name != "worker_optimizer"]
            for space in (self.space, checks.infer_conditions(selectors)):
                if not space.differences(stored.settings.get("space", [])):
                    self.space = space
                    return space
        self.space = checks.infer_conditions()
        return self.space

    def _rename_aliases(self, space: Space) -> Space:
        """The space with lr for learning_rate and the like, unless the model has a parameter of that name."""
        aliases = {alias: name for alias, name in ALIASES.items() if alias not in self.source.parameters}
        return Space(
            replace(
                dimension,
                name=aliases.get(dimension.name, dimension.name),
                when={aliases.get(name, name): values for name, values in dimension.when.items()},
            )
            for dimension in space.dimensions
        )

    def _read_space(self) -> Space:
        if self.search.search_space is not None:
            return read_space(self.search.search_space)
        return as_space(self.source.parameter_range, f"model '{self.source.name}'")

    def _searchable_options(self) -> set[str]:
        """The options that a search space may set."""
        return model_option_names() - set(YIELDING_OPTIONS)

    @property
    def _names(self) -> SearchedNames:
        names = SearchedNames(self.space, self.source, self._options, self._searchable_options())
        late = "warmup_steps"  # which sets the option only if none of the user's functions takes it
        if late in self.space.names and not self.source.takes_param(late) and names.is_left_over(late):
            return replace(names, searchable=names.searchable | {late})
        return names

    # A single trial.

    @property
    def trial_options(self) -> TrialOptions:
        """Builds the options of each trial, once the search has its space."""
        return TrialOptions(self._option_set, self.resolved, self._names, selects_compiled=self._selects_compiled)

    def _takes_seed_of_build(self) -> bool:
        """Whether a trial trains with the seed that the user's function has given torch while it built the model."""
        return False

    def _choose_split_seed(self) -> int:
        """The seed by which all trials hold out samples, whatever their own seeds are."""
        return self.resolved.training.seed

    def build_manager(self, comm: Any, parameters: Parameters, **options: Any) -> MPIManager:
        """Build the manager of a trial, or of one of its folds, on the ranks of `comm`."""
        self._data_state.check()
        self._data_state.restore()
        self._shared.begin_trial()
        val_batch = self.trial_options.find_largest_batch() if self._validates_alike else None
        overrides = _override_outputs(self.device_options | options)
        overrides["search_val_batch"] = val_batch
        searched = {*self.space.names, *self.trial_options.list_kept_options().values()}
        overrides["is_batch_searched"] = "batch" in searched
        if self._has_downpour_trials:
            overrides["downpour_reason"] = "the resumed search"
        if self.search.n_fold > 1:
            sizes = self._options.get("sample_sizes")
            overrides |= choose_fold_data(self.search, self.resolved, options["train_split"], sizes)
        manager = self._create_manager(comm, parameters, overrides)
        manager.job = replace(manager.job, search_split_seed=self._choose_split_seed(), search_val_batch=val_batch)
        manager.job = replace(manager.job, search_averages_sums=not self._validates_alike)
        manager.after_trial.callback(self._shared.restore)
        if costs := self._choose_costs():
            manager.callbacks.append(CostMeter(costs))
        return manager

    def _create_manager(self, comm: Any, parameters: Parameters, overrides: Mapping[str, Any]) -> MPIManager:
        options, resolved = self.resolve_trial(parameters)
        return build_manager(self._option_set, options, comm, resolved, **overrides)

    def resolve_trial(self, parameters: Parameters) -> tuple[Mapping[str, Any], ResolvedConfig]:
        """The options of a trial, and its model and data."""
        options = self.trial_options.build(parameters, binds=False)
        if self.resolved.train_set is not None or self.resolved.val_set is not None:  # loaded once for all trials
            resolved = self.trial_options.resolve(options)
        else:
            source = load_model(build_options(ModelArguments, options).model)
            if "train_data" in options:  # which replaces get_datasets(), as the shared call of it has shown
                source.get_datasets = None
            resolved = ResolvedConfig.of(self._option_set, options, source)
        arguments = self._names.function_arguments(parameters)
        source = arguments.bind_source(resolved.source)
        return options, replace(resolved, source=source, algo_objects=arguments.bind_options())

    def trial_command(self, trial: Trial, rank_by: str = LAST) -> str:
        """The shell command that trains a trial again, on as many ranks as trained it or one of its folds."""
        options = self.trial_options.build(trial.parameters)
        overrides = choose_final_weights(replace(self.objective, rank_by=rank_by), self.resolved.training, options)
        ranks = None
        if self.blocks is not None and self.blocks.size > 1:
            sizes = dict(enumerate(map(len, self.blocks), 1))
            size = sizes.get(trial.block or 0, self.blocks.size)  # an earlier job may have had more blocks
            ranks = len(fold_groups(range(size), self.search.n_fold, self.roles.topology)[0].ranks)
        if "output" in self._options:
            overrides["output"] = to_plain_value(self._options["output"])
        if self._has_downpour_trials and "split_batches" not in self._options:
            overrides["split_batches"] = False
        command = build_trial_command(trial, self.trial_options, self._stored_options(), overrides, ranks)
        resolved = self.trial_options.resolve(options)
        splits = build_options(DataLoadingArguments, *resolved.layers).train_split is not None
        if splits and resolved.training.seed != self._choose_split_seed():
            note = "all trials shared one --train-split, but this command holds out rows by its own --seed"
            return f"echo '{note}' >&2; {command}"
        return command

    # The whole search.

    @property
    def folder(self) -> Path | None:
        """The output folder of the search; None if it writes no files."""
        stem = f"{self.source.name}_{self.output.trial_name}" if self.output.trial_name else self.source.name
        return self.checkpoints.checkpoint or self.output.output / f"{stem}_search"

    @cached_property
    def _resumed_settings(self) -> Mapping[str, Any] | None:
        """The settings in the journal of the search to resume; None for a new search."""
        with suppress(DataError):  # which the dispatcher reports
            if self.folder and self.search.opt_restore and (stored := read_search_to_resume(self.folder)):
                return stored.settings
        return None

    @property
    def _has_downpour_trials(self) -> bool:
        """Whether the search goes on from a journal whose trials without a mode have trained with Downpour."""
        return self._resumed_settings is not None and SHARES_BATCHES not in self._resumed_settings

    @property
    def _validates_alike(self) -> bool:
        """Whether trials validate at one size, and add up sums. A resumed search scores as its stored trials have."""
        return self._resumed_settings is None or VALIDATES_ALIKE in self._resumed_settings

    def take_device(self, comm: Any, blocks: Blocks) -> DeviceAssignment:
        """Give this rank the device for all its trials. All ranks of `comm` call this, and raise the same error."""
        self.device_options, assignment = assign_device(comm, blocks, self.devices, self.roles)
        self.unshared_gpus = assignment.unshared_gpus
        return assignment

    def follow_rank_zero(self, comm: Any) -> None:
        """Adopt the settings of a resumed search, which rank 0 reads. All ranks of `comm` call this."""
        if self.blocks is not None:
            self._resumed_settings = comm.bcast(self._resumed_settings if self.rank == 0 else None)

    def build_plan(self, space: Space, verbose: bool = True) -> SearchPlan:
        """Describe the search over `space`. Raises OptionsError."""
        has_journal = self.rank == 0 and self.folder is not None
        command = self.trial_command if self._has_command else None
        files = None if self.folder is None else SearchFiles(self.folder, f"search of {self.source.name}", command)
        if files and has_journal and (start := self._options.get("weights")):
            files.check_start(Path(start), overwrites=self.output.overwrite and self._resumed_settings is None)
        search = self.search
        restores_best = self.resolved.training.restore_best_weights
        if restores_best and search.rank_by == LAST:
            raise OptionsError("--restore-best-weights ranks each trial by its best epoch: drop it, or --rank-by last")
        if restores_best is None:
            restores_best = self._stops_early(space)
        searcher = search.build_searcher(space)
        names = ("hyper_opt", "pruner", "random_state", "n_fold", "fold_by", *SEARCHERS[search.hyper_opt].settings)
        pruner = self._choose_pruner(searcher.trials)
        plan = SearchPlan(
            searcher,
            pruner,
            replace(self.objective, rank_by=BEST if restores_best else LAST),
            limits=search.limits,
            folder=self.folder,
            restore=search.opt_restore,
            overwrite=self.output.overwrite,
            settings={  # the keys are stored in the journal
                **{name: to_plain_value(getattr(search, name)) for name in names},
                "training": self._stored_options(),
                **({} if self._has_downpour_trials else {SHARES_BATCHES: True}),
                **({VALIDATES_ALIKE: True} if self._validates_alike else {}),
                **({SEED_OF_BUILD: True} if self._takes_seed_of_build() else {}),
                **({PRUNER_EPOCHS: pruner.epochs} if pruner.epochs != self.resolved.training.epochs else {}),
                "of the model": to_plain_value(self.source.defaults),
                **(summarize_data_files(self.resolved) if has_journal else {}),
                "provenance": describe_provenance(self.resolved, space, self._options) if has_journal else {},
            },
            files=files,
            verbose=verbose,
            folds=search.n_fold,
            topology=self.roles.topology,
            allocation=None if self.blocks is None else self.allocate(self.blocks, space),
            rank_by=search.rank_by,
            trackers=self._trackers,
            name="_".join(filter(None, (self.source.name, self.output.trial_name, "search"))),
        )
        if self.rank == 0:
            checks = self._make_checks(plan.pauses_trials)
            if self.blocks is None:
                checks.check_one_process(self._world or LocalWorld(2))
            else:
                checks.check_blocks(self.blocks, self.roles)
            check_objectives(self.objective, self._names, self._list_compiled_losses())
            self._check_held_out()
        return plan

    def _check_held_out(self) -> None:
        """Raises OptionsError or DataError if the trials at all probe points would score rows that are trained on."""
        stored = self._read_journal()
        if stored is not None and holds_work(stored):  # whose results must stay within reach
            check_stored_files(self.resolved, self._resumed_settings or {})
            return
        refusals = []
        for point in list_probe_points(self.space):
            try:
                with RngState():
                    self._check_held_out_at(point)
                return
            except (OptionsError, DataError) as error:
                refusals.append(error)
        raise refusals[0]

    def _check_held_out_at(self, point: Parameters) -> None:
        trials = self.trial_options
        has_folds = self.search.n_fold > 1
        if not (has_folds or set(self.space.names) & set(VAL_NAME_OPTIONS)):
            check_validation_files(lambda: trials.resolve(trials.build_unbound(point)))
        if (has_folds or self._is_given_or_searched("train_split")) and self._may_start_trained():
            comm = self._world if self.blocks is None else VirtualWorld(self.blocks.size)
            fold = {"train_split": Fold(0, self.search.n_fold)} if has_folds else {}
            with suppress(Hung), self._trying_model(self.search.limits.trial_seconds):
                check_split_of_weights(partial(self.build_manager, comm, point, **fold))

    def _is_given_or_searched(self, option: str) -> bool:
        return self._options.get(option) is not None or option in self.space.names

    def _may_start_trained(self) -> bool:
        """Whether trials may start from weights that know the data of their training."""
        return self._is_given_or_searched("weights") or self.source.weights_file is not None

    def _read_journal(self) -> JournalContents | None:
        """The journal that --opt-restore finds, if any."""
        return read_trial_journal(self.folder) if self.folder and self.search.opt_restore else None

    def _list_compiled_losses(self) -> list[str]:
        """The different losses that a Keras model is compiled with across the space; empty if none matters."""
        has_weights = "class_weights" in self.space.names
        varies_loss = set(self.objective.names) & set(LOSSES) and set(self.space.names) & set(self.source.parameters)
        if not ((has_weights or varies_loss) and self._may_be_of_keras()):
            return []
        losses = []
        for point in list_probe_points(self.space):
            # The trial of such a point reports the error.
            with suppress(Exception, Hung), self._trying_model(self.search.limits.trial_seconds):
                model = self._build_probe(point)
                self._shared.note_outputs(model)
                if (loss := adapter_of(model).compiled.get("loss")) is None:
                    break
                losses.append(describe_compiled_loss(loss))
        return list(dict.fromkeys(losses))

    def _may_be_of_keras(self) -> bool:
        return "keras" in sys.modules and not self.source.is_ready_made

    def _build_probe(self, point: Parameters) -> nn.Module:
        """The model of a point, to look at and not to train."""
        return self.source.get_model(**self.trial_options.build(point, binds=False)["model_params"])

    def _choose_pruner(self, trials: int) -> Pruner[Any]:
        """The pruner, for the longest trial. Raises OptionsError."""
        fixed = self.resolved.training.epochs
        if self.search.pruner == "none":
            return self._build_pruner(fixed, trials)
        if self._resumed_settings is not None:  # its trials are paused at the rungs of that length
            return self._build_pruner(self._resumed_settings.get(PRUNER_EPOCHS, fixed), trials)
        workers = 1
        if self.blocks is not None:
            workers = max(count for block in self.blocks for count in self.roles.count_workers(len(block)))
        try:
            return self._build_pruner(TrialLengths(self.trial_options, workers).find_longest(), trials)
        except OptionsError as error:
            with suppress(OptionsError):  # a pruner that fits the option `epochs` does no harm to shorter trials
                pruner = self._build_pruner(fixed, trials)
                if self.rank == 0:
                    LOG.warning("the pruner assumes trials of %d epochs, since %s", fixed, error)
                return pruner
            raise

    def _build_pruner(self, epochs: int, trials: int) -> Pruner[Any]:
        pruner = pruner_of(self.search.pruner, epochs, trials)
        validation_freq = self.resolved.training.validation_freq or 1
        if validation_freq > 1 and self.objective.needs_validation:
            return ValidatedEpochsPruner(pruner, validation_freq)
        return pruner

    def allocate(self, blocks: Blocks, space: Space) -> Allocation:
        """How the search uses its ranks. Whether the masters train by default is known only after `take_device`."""
        workers = set(self.roles.list_workers(blocks))
        masters_with_gpu = set(self.roles.list_masters(blocks)).intersection(self.unshared_gpus) - workers
        if masters_with_gpu and not self._has_downpour_trials and self._make_checks().leaves_layout_open():
            workers |= masters_with_gpu
        is_chosen = "block_size" in self._options or self.roles.options.split_batches
        is_wasteful = not is_chosen and len(workers) < blocks.ranks - 1
        has_other_mode = "mode" in space.names or self._options.get("mode") not in (None, SPLIT_MODE, "allreduce")
        may_split = not (has_other_mode or self._options.get("hogwild"))
        return Allocation(self.source.name, blocks, workers, is_wasteful=is_wasteful, may_split=may_split)

    def _make_checks(self, pauses_trials: bool = False) -> TrialChecks:
        given: dict[str, Any] = {}
        if self.checkpoints.checkpoint or pauses_trials:
            given["checkpoint"] = self.folder or Path()  # without a folder, paused trials get a temporary one
        if self.search.n_fold > 1:
            given["val_data"] = None
            given["train_split"] = None if self.search.fold_by == "files" else Fold(0, self.search.n_fold)
        return TrialChecks(self.trial_options, _override_outputs(given), self._metric_names, self._may_measure_more)

    def _stops_early(self, space: Space) -> bool:
        """Whether trials stop when they no longer improve, and so end with some of their worst epochs."""
        return "early_stopping" in space.names or self.resolved.training.early_stopping is not None

    def _stored_options(self) -> dict[str, Any]:
        """The user's options that trials depend on, in types that JSON supports."""
        return {name: to_plain_value(value) for name, value in self._options.items() if name not in JOB_OPTIONS}
