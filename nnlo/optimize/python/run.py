"""Runs the search of `nnlo.search`, and gives every rank its result."""

from __future__ import annotations

import io
import socket
import tempfile
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from nnlo.adapter import adapter_of
from nnlo.comm import excepthook
from nnlo.comm.agreement import all_gather_object, run_and_broadcast, run_everywhere, run_on_all, run_on_rank_zero
from nnlo.comm.base import Transport
from nnlo.errors import OptionsError
from nnlo.logs import LOG
from nnlo.manager.sharing import all_gather_tensors
from nnlo.model.weight_files import load_stored_state
from nnlo.optimize.launch import assign_device, launch_search, report_to_supervisor, search_world
from nnlo.optimize.plan import SearchPlan
from nnlo.optimize.protocol import read_packed_state
from nnlo.optimize.python.config import PythonSearchConfig
from nnlo.optimize.search import Search
from nnlo.optimize.trial import Trial
from nnlo.resolve.fit import check_model
from nnlo.runtime.status import report_success
from nnlo.storage.io.atomic import merge_write_errors
from nnlo.tensors.pt_files import read_pt
from nnlo.training.config.faults import FaultToleranceArguments
from nnlo.training.config.ranks import RanksArguments
from nnlo.training.seeds import read_script_seed


@dataclass(frozen=True)
class SearchResult:
    """What `nnlo.search` has found.

    Attributes:
        best_params: The hyperparameters of the best trial.
        best_value: Its figure of merit.
        best_model: What `build` returns for it, in eval mode, with the weights that `best_value` was measured with;
            for a cross-validation, those of the first fold. None, with a warning, if they are lost.
        trials: A dict for each trial, in the order of their numbers, with the keys trial, status, value, spread (over
            the folds), epochs, seconds and reason (why it has failed or was pruned), and one for each hyperparameter.
    """

    best_params: dict[str, Any]
    best_value: float
    best_model: Any = field(repr=False)
    trials: list[dict[str, Any]] = field(repr=False)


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
    config.follow_stored_search(comm)
    plan.keeps_weights = True
    if config.blocks is not None:
        servers = options.get("n_servers") or RanksArguments.n_servers
        config.device_options = assign_device(comm, config.blocks, config.devices, servers)
    if config.rank == 0 and config.search.n_fold > 1 and config.resolved.val_set is not None:
        LOG.warning("n_fold divides train_data, and does not use val_data: drop that, or join the two")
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
            search = launch_search(comm, config.blocks, plan, config.build_manager, checkpoints, has_folder)
    result = run_everywhere(world, partial(_share_result, config, plan, search))
    if config.rank == 0:
        report_success()
    return result


async def _make_scratch_folder(stack: ExitStack, transport: Transport) -> Path:
    """A folder for paused trials, which closing `stack` removes. Raises OptionsError if there are several hosts."""
    hosts = set(await all_gather_object(transport, socket.gethostname()))

    def make() -> str:
        if len(hosts) > 1:
            raise OptionsError("this pruner pauses trials: give checkpoint= a folder that all hosts share")
        return stack.enter_context(tempfile.TemporaryDirectory(prefix="nnlo-search-", ignore_cleanup_errors=True))

    return Path(await run_and_broadcast(transport, make))


async def _share_result(
    config: PythonSearchConfig, plan: SearchPlan, search: Search | None, transport: Transport
) -> SearchResult:
    """The result on every rank, from the `search` of rank 0. Raises DataError if files of the search are missing."""
    weights = await run_on_rank_zero(transport, partial(_read_best_weights, plan, search))
    weights = (await transport.all_gather_bytes(weights or b""))[0]
    best, trials = (await all_gather_tensors(transport, search and (search.best, search.trials)))[0]
    model = await run_on_all(transport, partial(_build_best_model, config, best, weights))
    rows = [_make_row(trials[number], config) for number in sorted(trials)]
    return SearchResult(config.spell_as_given(config.space.decode(best.parameters)), best.figure, model, rows)


def _read_best_weights(plan: SearchPlan, search: Search | None) -> bytes:
    """The best trial's .pt file, from memory or, if an earlier job has trained it, from the folder; else empty."""
    assert search is not None and search.best is not None and plan.reporter is not None
    if error := merge_write_errors([search.unwritten, plan.files.write_error if plan.files else None]):
        raise error
    if plan.reporter.best_weights is not None:
        trial, weights = plan.reporter.best_weights
        if (trial.number, trial.figure) == (search.best.number, search.best.figure):
            return read_packed_state(weights)
    if plan.files is not None and plan.files.weights.pt.exists():
        return plan.files.weights.pt.read_bytes()
    LOG.warning("the weights of trial %d are lost, so best_model is None: train best_params again", search.best.number)
    return b""


def _build_best_model(config: PythonSearchConfig, best: Trial, weights: bytes) -> Any:
    if not weights:
        return None
    module = check_model(config.build_model(config.trial_options(best.parameters)))
    state = read_pt(io.BytesIO(weights))
    load_stored_state(module, state, Path("best_weights.pt"))
    return adapter_of(module.eval()).unwrap()


def _make_row(trial: Trial, config: PythonSearchConfig) -> dict[str, Any]:
    """A trial as a flat dict. As in results.csv, a parameter with the name of another column gets a prefix."""
    row = {
        "trial": trial.number,
        "status": str(trial.status),
        "value": trial.figure,
        "spread": trial.spread,
        "epochs": trial.epochs,
        "seconds": trial.seconds,
        "reason": trial.reason,
    }
    parameters = config.spell_as_given({name: trial.parameters.get(name) for name in config.space.names})
    return row | {f"parameter_{name}" if name in row else name: value for name, value in parameters.items()}
