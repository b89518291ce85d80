"""Turns the arguments of `nnlo.search` without data into a search, runs it, and gives every rank the result."""

from __future__ import annotations

import inspect
import os
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, ExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from nnlo.combinations import FUNCTION_OPTION, FUNCTION_ULFM, FUNCTION_VIRTUAL, refuse
from nnlo.comm import excepthook
from nnlo.comm.agreement import run_and_broadcast, run_everywhere, run_on_all
from nnlo.comm.base import Transport, World
from nnlo.comm.shutdown import ULFM_VARIABLE
from nnlo.errors import OptionsError
from nnlo.logs import LOG, announce, configure_logging
from nnlo.manager.devices import take_devices
from nnlo.optimize.arguments import SearchArguments, check_searcher_options
from nnlo.optimize.files import SearchFiles
from nnlo.optimize.function.trainer import FunctionTrainer
from nnlo.optimize.journal import read_trial_journal
from nnlo.optimize.launch import announce_devices, report_to_supervisor, search_world
from nnlo.optimize.objective import FLAG, RESOURCES, UNNAMED, FigureOfMerit, choose_objectives
from nnlo.optimize.plan import SearchPlan, run_search
from nnlo.optimize.pruners import pruner_of
from nnlo.optimize.python.config import check_space, translate_keywords
from nnlo.optimize.python.result import SearchResult, run_to_result
from nnlo.optimize.searchers import SEARCHERS
from nnlo.optimize.space import Space
from nnlo.optimize.training.allocation import Allocation
from nnlo.options import Options, build_options, option, to_plain_value
from nnlo.resolve.fit import OBJECT_KEYWORDS
from nnlo.resolve.option_set import OptionSet
from nnlo.resolve.training import training_sections
from nnlo.runtime.held_signal import release_sigusr1
from nnlo.runtime.launcher import launched_rank
from nnlo.runtime.status import report_success, supervised_status
from nnlo.runtime.supervision import find_supervisor
from nnlo.storage.io.files import time_stamp
from nnlo.topology import Blocks
from nnlo.training.config.core import OutputArguments, option_names
from nnlo.training.config.devices import DeviceArguments
from nnlo.training.config.faults import FaultToleranceArguments
from nnlo.training.config.monitoring import TrackingArguments
from nnlo.training.metric_monitor import known_mode
from nnlo.training.seeds import read_script_seed
from nnlo.training.signals import SignalCatcher

#: The options that a search of a function takes. All others are for the trainings, which are up to the function.
FUNCTION_OPTIONS = {
    *option_names(SearchArguments),
    *("output", "checkpoint", "trial_name", "overwrite", "track", "log_level", "log_file"),
    *("seed", "epochs", "device", "max_gpus"),
} - {"n_fold", "fold_by"}


@dataclass(frozen=True, kw_only=True)
class _BlockArguments(Options):
    """A function needs no master."""

    block_size: int = option(1, help="ranks that call the function for each trial", at_least=1)


class FunctionSearchConfig:
    """The search of a function, on one rank; see `nnlo.search` for the arguments. Creating it may raise OptionsError.

    Attributes:
        options: The checked keywords.
        folder: None if the search writes no files.
        blocks: The division of the ranks; None for a search in one process.
    """

    def __init__(
        self, function: Callable[..., Any], space: Any, trials: int | None, comm: Any, keywords: Mapping[str, Any]
    ) -> None:
        self._space = check_space(space)
        _check_function(function, self._space)
        self.options = options = _check_keywords(keywords, trials)
        self.blocks = _divide_ranks(comm, options.pop("block_size", _BlockArguments.block_size))
        self._search = search = build_options(SearchArguments, options)
        check_searcher_options(search.hyper_opt, options)
        self._output = output = build_options(OutputArguments, options)
        if options.keys() & {"log_level", "log_file"}:
            configure_logging(output.level, output.log_file, launched_rank())
        name = getattr(getattr(function, "func", function), "__name__", "")
        self._function_name = name if name.isidentifier() else "objective"
        self.name = "_".join(filter(None, (self._function_name, output.trial_name, "search")))
        self.folder: Path | None = None
        if options.keys() & {"checkpoint", "output"}:
            self.folder = Path(options.get("checkpoint") or output.output / self.name).resolve()
        if search.opt_restore and self.folder is None:
            raise OptionsError("opt_restore needs the folder of the search: give checkpoint= or output=")
        find_supervisor(self.folder)
        if supervised_status() and not search.opt_restore:
            raise OptionsError("nnlo supervise starts the same command again after a failure: give opt_restore=True")
        if "epochs" in options and "pruner" not in options and launched_rank() == 0:
            LOG.warning("epochs only tells a pruner how often the function reports, and there is no pruner: drop it")

    def choose_seed(self, script_seed: int | None) -> int:
        """The seed of all trials: the given one, else that of the search to resume, else the script's, else 0."""
        stored = read_trial_journal(self.folder) if self.folder and self._search.opt_restore else None
        seed: int = self.options.get("seed", stored.settings.get("seed", 0) if stored else script_seed or 0)
        return seed

    def build_plan(self, seed: int, verbose: bool) -> SearchPlan:
        """Describe the search. Raises OptionsError."""
        search = self._search
        searcher = search.build_searcher(self._space)
        epochs = self.options.get("epochs")
        names = ("hyper_opt", "pruner", "random_state", *SEARCHERS[search.hyper_opt].settings)
        settings = {name: to_plain_value(getattr(search, name)) for name in names}  # the journal stores the keys
        settings |= {"function": self._function_name, "seed": seed, "epochs": epochs}
        allocation = None
        if self.blocks is not None:
            callers = range(1, self.blocks.ranks)
            allocation = Allocation(self._function_name, self.blocks, callers, "call{s} the function")
        return SearchPlan(
            searcher,
            pruner_of(search.pruner, epochs, searcher.trials, can_pause=False),
            choose_objectives(self.options, f"{UNNAMED},min", _parse_objective),
            limits=search.limits,
            folder=self.folder,
            restore=search.opt_restore,
            overwrite=self._output.overwrite,
            settings=settings,
            files=None if self.folder is None else SearchFiles(self.folder, f"search of {self._function_name}"),
            verbose=verbose,
            allocation=allocation,
            rank_by=search.rank_by,
            trackers=build_options(TrackingArguments, self.options).track,
            name=self.name,
        )


def _parse_objective(text: str, flag: str) -> FigureOfMerit:
    """One objective, by the name that the function gives it. Raises OptionsError if it has no known direction."""
    name, _, mode = map(str.strip, text.partition(","))
    mode = mode or known_mode(name) or ("min" if name in RESOURCES else "")
    if not mode:
        fix = "direction='minimize' or direction='maximize'" if flag == FLAG else f"'{name},min' or '{name},max'"
        raise OptionsError(f"is less {name} better, or more? give {fix}")
    return FigureOfMerit(name, mode, flag=flag)


def _check_function(function: Callable[..., Any], space: Space) -> None:
    """Raises OptionsError unless the function takes a trial, and so is no function that builds a model."""
    fix = "write objective(trial) and read trial.params there, or give train_data to have a model trained"
    if not callable(function) or inspect.isclass(function):
        raise OptionsError(f"without data, search() calls a function for each trial, not {function!r:.60}: {fix}")
    signature = inspect.signature(function)
    if taken := [name for name in signature.parameters if name in space.names]:
        raise OptionsError(f"without data, search() gives the function a trial, and no argument {taken[0]}: {fix}")
    try:
        signature.bind(None)
    except TypeError as error:
        raise OptionsError(f"without data, search() gives the function only a trial ({error}): {fix}") from None


def _check_keywords(keywords: Mapping[str, Any], trials: int | None) -> dict[str, Any]:
    option_set = OptionSet([SearchArguments, _BlockArguments, *training_sections()], "help(nnlo.search)")
    options = translate_keywords(keywords, trials, UNNAMED)
    options = {name: value for name, value in options.items() if value is not None}
    untaken = [
        name for name in options if name not in FUNCTION_OPTIONS and (option_set.field(name) or name in OBJECT_KEYWORDS)
    ]
    if not untaken:
        options = option_set.checked(options)  # which also gives options their first names
        untaken = [name for name in options if name not in FUNCTION_OPTIONS]
    if untaken:
        refuse(FUNCTION_OPTION, option=untaken[0])
    return options


def _divide_ranks(comm: Any, block_size: int) -> Blocks | None:
    if isinstance(comm, World):
        refuse(FUNCTION_VIRTUAL)
    if comm is None or comm.size == 1:
        return None
    if block_size > 1 and os.environ.get(ULFM_VARIABLE) == "1":
        refuse(FUNCTION_ULFM)
    return Blocks.of(comm.size, block_size)


def run_function_search(
    function: Callable[..., Any],
    space: Any,
    trials: int | None,
    verbose: bool,
    comm: Any,
    options: Mapping[str, Any],
    end_runs: Callable[[], AbstractContextManager[None]],
) -> SearchResult:
    """Do what `nnlo.search` describes for a call without data; all ranks of `comm` call this.

    `end_runs` is passed on to `FunctionTrainer`.
    """
    world = search_world(comm)
    rank = getattr(comm, "rank", 0)
    script_seed = read_script_seed()
    signals = SignalCatcher()

    async def prepare(transport: Transport) -> tuple[FunctionSearchConfig, FunctionTrainer]:
        config = await run_on_all(transport, partial(FunctionSearchConfig, function, space, trials, comm, options))
        seed = await run_and_broadcast(transport, partial(config.choose_seed, script_seed))
        plan = await run_on_all(transport, partial(config.build_plan, seed, verbose))
        folder = Path(await run_and_broadcast(transport, partial(_name_folder, config)))
        devices = await run_on_all(transport, partial(build_options, DeviceArguments, config.options))
        assignment = await take_devices(world, transport, devices, range(1, transport.size))
        if rank == 0:
            announce_devices(devices, assignment, config.blocks, verbose)
        blocks = config.blocks
        block = comm.Split(blocks.block(rank), rank) if blocks and blocks.size > 1 else None
        device = assignment.devices[rank]
        shares_gpu = rank not in assignment.unshared_gpus
        return config, FunctionTrainer(function, end_runs, plan, block, device, shares_gpu, folder, seed, signals)

    config, trainer = run_everywhere(world, prepare)

    def launch() -> None:
        with ExitStack() as stack:
            if trainer.block is not None:
                stack.callback(trainer.block.Free)
            if config.folder is not None:
                excepthook.install()
                stack.enter_context(signals)
            else:
                stack.enter_context(release_sigusr1())
            stack.enter_context(report_to_supervisor(rank, FaultToleranceArguments.stall_timeout))
            create = trainer.plan.create_search
            world.run(lambda transport: run_search(transport, config.blocks, create, trainer, signals))
        signals.pass_on()

    result = run_to_result(world, trainer.plan, launch, function_files=trainer.folder)
    if rank == 0:
        if result.best_folder is not None:
            announce(f"files of the best trial: {result.best_folder}", verbose)
        report_success()
    return result


def _name_folder(config: FunctionSearchConfig) -> str:
    """Where trials keep their files: the search's folder, or a new folder, created when a trial asks for it."""
    return str(config.folder or Path.cwd() / f"{config.name}_{time_stamp()}")
