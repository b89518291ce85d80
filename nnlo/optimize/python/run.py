"""Runs the search of `nnlo.search`, and gives every rank its result."""

from __future__ import annotations

import socket
import tempfile
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

from nnlo.comm import excepthook
from nnlo.comm.agreement import all_gather_object, run_and_broadcast, run_everywhere, run_on_all
from nnlo.comm.base import Transport, World
from nnlo.errors import OptionsError
from nnlo.optimize.launch import (
    announce_device_alone,
    announce_devices,
    assign_device,
    launch_search,
    report_to_supervisor,
    search_world,
)
from nnlo.optimize.plan import SearchPlan
from nnlo.optimize.python.config import PythonSearchConfig
from nnlo.optimize.python.result import SearchResult as SearchResult
from nnlo.optimize.python.result import run_to_result
from nnlo.runtime.status import report_success
from nnlo.training.config.faults import FaultToleranceArguments
from nnlo.training.seeds import read_script_seed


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
        config.device_options, assignment = assign_device(comm, config.blocks, config.devices, config.roles)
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
