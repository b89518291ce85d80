"""Runs the search of `nnlo.search`, and gives every rank the result, also of a search that ends early."""

from __future__ import annotations

import math
import socket
import tempfile
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from nnlo.comm import excepthook
from nnlo.comm.agreement import all_gather_object, run_and_broadcast, run_everywhere, run_on_all, run_on_rank_zero
from nnlo.comm.base import Transport, World
from nnlo.errors import DataError, NnloError, OptionsError, describe_error
from nnlo.logs import LOG
from nnlo.manager.sharing import all_gather_tensors
from nnlo.optimize.files import function_folder
from nnlo.optimize.launch import (
    announce_device_alone,
    announce_devices,
    launch_search,
    report_to_supervisor,
    search_world,
)
from nnlo.optimize.plan import SearchPlan
from nnlo.optimize.protocol import read_packed_state
from nnlo.optimize.python.config import PythonSearchConfig
from nnlo.optimize.python.spellings import add_spellings
from nnlo.optimize.reporting.weights import FrontWeights
from nnlo.optimize.results import find_front, list_metrics, name_columns, objective_cells
from nnlo.optimize.trial import Parameters, Status, Trial
from nnlo.roles.broadcast import broadcast_state
from nnlo.runtime.rng import RngState
from nnlo.runtime.status import report_success
from nnlo.storage.io.atomic import merge_write_errors
from nnlo.storage.io.packed_state import pack_state, unpack_state
from nnlo.training.config.faults import FaultToleranceArguments
from nnlo.training.seeds import read_script_seed

#: Returns the model of a trial, with the weights in the content of a .pt file.
ModelFactory = Callable[[Parameters, dict[str, Any]], Any]
#: Returns parameters under the names that the user has given them.
Speller = Callable[[Parameters], dict[str, Any]]


@dataclass(frozen=True)
class SearchResult:
    """What `nnlo.search` has found. An exception that ends a search early has the result so far as `result`.

    Attributes:
        best_params: The hyperparameters of the best trial; empty if the search ended before any trial had a value.
        best_value: Its figure of merit, which is the first of several objectives; NaN if no trial had a value.
        best_model: What `build` returns for it, in eval mode, with the weights that `best_value` was measured with;
            for a cross-validation, the weights of the first fold. None, with a warning, if they are lost.
        trials: A dict for each trial, in the order of their numbers, with the keys trial, status, value, spread (over
            the folds), epochs, seconds and reason (why it has failed or was pruned), then the hyperparameters, and
            then the losses and metrics of the epoch that counts. Several objectives add the key pareto, which is True
            for `best_trials`, and a key for each objective.
        best_folder: In a search of a function, which has no `best_model`, the best trial's `folder`, if it has used it.
        best_trials: The Pareto front: the items of `trials` that no complete trial dominates, best first by the first
            objective. With one objective, only the best trial.
    """

    best_params: dict[str, Any]
    best_value: float
    best_model: Any = field(repr=False)
    trials: list[dict[str, Any]] = field(repr=False)
    best_folder: Path | None = field(default=None, repr=False)
    best_trials: list[dict[str, Any]] = field(default_factory=list, repr=False)
    _load: Callable[[int], Any] | None = field(default=None, repr=False, compare=False)

    def load_model(self, trial: int | Mapping[str, Any]) -> Any:
        """The trained model of one of `best_trials`, given as that dict or by its number. Any rank may call this alone.

        For the first of them, this is `best_model`. The others are built anew, with weights from the search's folder
        or, if it has none, from memory.

        Raises:
            OptionsError: If the trial is not among `best_trials`, or the result has no models.
            DataError: If its weights are lost.
        """
        number = trial["trial"] if isinstance(trial, Mapping) else trial
        numbers = [row["trial"] for row in self.best_trials]
        if number not in numbers:
            raise OptionsError(f"only best_trials keep their weights, and not trial {number}: choose one of {numbers}")
        if number == numbers[0] and self.best_model is not None:
            return self.best_model
        if self._load is None:
            raise OptionsError(f"this result has no model of trial {number}: load its files from the search's folder")
        return self._load(number)

    def __getstate__(self) -> dict[str, Any]:
        """The user's `build` and data are not pickled."""
        return {**vars(self), "_load": None}


class _Findings(NamedTuple):
    """What rank 0 knows of a search. `weights` has the .pt files of the best trial, and of those without a folder."""

    trials: Mapping[int, Trial]
    front: Sequence[Trial]
    weights: Mapping[int, dict[str, Any] | None]


def run_to_result(
    world: World,
    plan: SearchPlan,
    launch: Callable[[], object],
    build_best_model: ModelFactory | None = None,
    spell: Speller = dict,
    function_files: Path | None = None,
) -> SearchResult:
    """Call `launch`, which runs the search of `plan`, and return the result. All ranks of `world` call this.

    Any exception gets the result so far as `result`. If the ranks have not agreed on the exception, they cannot
    exchange messages any more, and only the result of rank 0 has the trials.
    `function_files` holds the folders of the trials of a function.
    """
    plan.keeps_weights = build_best_model is not None
    describe = partial(_describe, plan, build_best_model, spell, function_files)
    try:
        launch()
        run_everywhere(world, partial(run_on_rank_zero, work=partial(_check_files, plan)))
    except BaseException as error:
        if isinstance(error, NnloError) and error.agreed:
            findings = run_everywhere(world, partial(_share_findings, plan))
        else:
            findings = _collect_findings(plan)
        result = describe(findings)
        try:
            result = replace(result, best_model=_build_model(build_best_model, findings))
        except (Exception, KeyboardInterrupt) as later:  # which must not hide why the search has ended
            LOG.warning("best_model cannot be built (%s), and is None: train best_params again", describe_error(later))
        vars(error)["result"] = result
        raise
    findings = run_everywhere(world, partial(_share_findings, plan))
    try:
        model = run_everywhere(world, partial(run_on_all, work=partial(_build_model, build_best_model, findings)))
    except BaseException as error:
        vars(error)["result"] = describe(findings)
        raise
    return replace(describe(findings), best_model=model)


def _check_files(plan: SearchPlan) -> None:
    """Raises DataError if files of the search could not be written."""
    assert plan.reporter is not None
    if error := merge_write_errors([plan.reporter.search.unwritten, plan.files.write_error if plan.files else None]):
        raise error


async def _share_findings(plan: SearchPlan, transport: Transport) -> _Findings:
    own = _collect_findings(plan)
    trials, front, numbers = (await all_gather_tensors(transport, (own.trials, own.front, list(own.weights))))[0]
    weights = {}
    for number in numbers:
        state = own.weights.get(number)
        packed = await broadcast_state(transport, None if state is None else pack_state(state), transport.rank == 0)
        weights[number] = None if packed is None else unpack_state(packed, is_trusted=True)
    return _Findings(trials, front, weights)


def _collect_findings(plan: SearchPlan) -> _Findings:
    """What this rank knows: nothing, unless it is rank 0 and the search has begun."""
    if plan.reporter is None:
        return _Findings({}, [], {})
    search = plan.reporter.search
    front = search.front
    if not (front and plan.keeps_weights):
        return _Findings(search.trials, front, {})
    if plan.reporter.weights and any(trial.status is Status.RUNNING for trial in front):  # which has sent no weights
        paused = {trial.number: trial for trial, _ in plan.reporter.weights.values()}
        front = find_front(({trial.number: trial for trial in search.leaders} | paused).values(), plan.objective)
    weights = {trial.number: _read_weights(plan, trial) for trial in (front[:1] if plan.files else front)}
    best = front[0]
    if weights[best.number] is None and best.status is not Status.RUNNING:
        LOG.warning("the weights of trial %d are lost, so best_model is None: train it again", best.number)
    return _Findings(search.trials, front, weights)


def _read_weights(plan: SearchPlan, trial: Trial) -> dict[str, Any] | None:
    """A trial's weights, from memory or, if an earlier job has trained the best trial, from the folder; else None."""
    assert plan.reporter is not None
    if trial.number in plan.reporter.weights:
        origin, weights = plan.reporter.weights.pop(trial.number)  # so that the weights are not in memory twice
        if origin.values == trial.values:
            return read_packed_state(weights)
    return plan.files.best_weights.read(trial) if plan.files else None


def _build_model(build: ModelFactory | None, findings: _Findings) -> Any:
    if build is None or not findings.front:
        return None
    best = findings.front[0]
    weights = findings.weights[best.number]
    return None if weights is None else build(best.parameters, weights)


def _make_loader(build: ModelFactory, findings: _Findings, folder: Path | None) -> Callable[[int], Any]:
    """A function that builds the model of a trial on the front, by its number."""
    stored = FrontWeights(folder.absolute()) if folder else None
    front = {trial.number: trial for trial in findings.front}
    in_memory = {} if stored else findings.weights

    def load(number: int) -> Any:
        trial = front[number]
        weights = stored.of(trial).read(trial) if stored else in_memory[number]
        if weights is None:
            problem = f"not in {stored.folder}" if stored else "lost"
            raise DataError(f"the weights of trial {number} are {problem}: train it again")
        with RngState():
            return build(trial.parameters, weights)

    return load


def _describe(
    plan: SearchPlan, build: ModelFactory | None, spell: Speller, function_files: Path | None, findings: _Findings
) -> SearchResult:
    """The result without its best model."""
    space = plan.searcher.space
    trials = [findings.trials[number] for number in sorted(findings.trials)]
    metrics = list_metrics(trials, plan.objective)
    front = [trial.number for trial in findings.front]
    rows = {}
    for trial in trials:
        cells = objective_cells(trial.values, plan.objective, trial.number in front)
        fixed = {"trial": trial.number, "status": str(trial.status), "value": trial.figure, "spread": trial.spread}
        fixed |= {"epochs": trial.epochs, "seconds": trial.seconds, "reason": trial.reason, **cells}
        parameters = spell({name: trial.parameters.get(name) for name in space.names})
        values = [*fixed.values(), *parameters.values(), *map(trial.metrics.get, metrics)]
        row = dict(zip(name_columns(fixed, parameters, metrics), values, strict=True))
        rows[trial.number] = add_spellings(row, space) if function_files else row
    if not front:
        return SearchResult({}, math.nan, None, list(rows.values()))
    best = findings.front[0]
    folder = function_files and function_folder(function_files, best.number)
    params = spell(space.decode(best.parameters))
    return SearchResult(
        best_params=add_spellings(params, space) if function_files else params,
        best_value=best.values[0],
        best_model=None,
        trials=list(rows.values()),
        best_folder=folder if folder and folder.is_dir() else None,
        best_trials=[rows[number] for number in front],
        _load=_make_loader(build, findings, plan.folder) if build and len(front) > 1 else None,
    )


def run_python_search(
    build: Callable[..., Any],
    space: Any,
    data: tuple[Any, Any],
    trials: int | None,
    verbose: bool,
    comm: Any,
    options: Mapping[str, Any],
) -> SearchResult:
    """Do what `nnlo.search` describes; all ranks of `comm` call this."""
    world = search_world(comm)
    script_seed = read_script_seed()

    async def prepare(transport: Transport) -> tuple[PythonSearchConfig, SearchPlan]:
        config = await run_on_all(transport, partial(PythonSearchConfig, build, space, data, trials, comm, options))
        seed = await run_and_broadcast(transport, partial(config.choose_seed, script_seed))
        if seed is not None:
            config.set_seed(seed)
        return config, await run_on_all(transport, lambda: config.build_plan(config.load_space(), verbose))

    config, plan = run_everywhere(world, prepare)
    config.follow_rank_zero(comm)
    if config.blocks is not None:
        assignment = config.take_device(comm, config.blocks)
        plan.allocation = config.allocate(config.blocks, plan.searcher.space)
        if config.rank == 0:
            announce_devices(config.devices, assignment, config.blocks, verbose)
    else:
        announce_device_alone(config.devices, verbose)
    launch = partial(_launch, world, comm, config, plan, options)
    result = run_to_result(world, plan, launch, config.build_best_model, config.spell_as_given)
    if config.rank == 0:
        report_success()
    return result


def _launch(world: World, comm: Any, config: PythonSearchConfig, plan: SearchPlan, options: Mapping[str, Any]) -> None:
    """Train the trials, and leave the user's objects as they were given."""
    has_folder = config.folder is not None
    if has_folder:
        excepthook.install()
    with ExitStack() as stack:
        stack.callback(config.restore_objects)
        if plan.pauses_trials and not has_folder:
            checkpoints: Path | None = run_everywhere(world, partial(_make_scratch_folder, stack))
        else:
            checkpoints = plan.checkpoint_folder(config.checkpoints.checkpoint is not None)
        stall_timeout = options.get("stall_timeout", FaultToleranceArguments.stall_timeout)
        with report_to_supervisor(config.rank, stall_timeout):
            launch_search(comm, config.blocks, plan, config.build_manager, checkpoints, has_folder)


async def _make_scratch_folder(stack: ExitStack, transport: Transport) -> Path:
    """A folder for paused trials, which closing `stack` removes. Raises OptionsError if there are several hosts."""
    hosts = set(await all_gather_object(transport, socket.gethostname()))

    def make() -> str:
        if len(hosts) > 1:
            raise OptionsError("this pruner pauses trials: give checkpoint= a folder that all hosts share")
        return stack.enter_context(tempfile.TemporaryDirectory(prefix="nnlo-search-", ignore_cleanup_errors=True))

    return Path(await run_and_broadcast(transport, make))
