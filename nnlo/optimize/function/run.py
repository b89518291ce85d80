"""Runs the search of a function, and gives every rank its result."""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, ExitStack
from functools import partial
from pathlib import Path
from typing import Any

from nnlo.comm import excepthook
from nnlo.comm.agreement import run_and_broadcast, run_everywhere, run_on_all
from nnlo.comm.base import Transport
from nnlo.logs import announce
from nnlo.manager.devices import take_devices
from nnlo.optimize.function.config import FunctionSearchConfig
from nnlo.optimize.function.trainer import FunctionTrainer
from nnlo.optimize.launch import announce_devices, report_to_supervisor, search_world
from nnlo.optimize.plan import run_search
from nnlo.optimize.python.result import SearchResult, run_to_result
from nnlo.options import build_options
from nnlo.runtime.status import report_success
from nnlo.training.config.devices import DeviceArguments
from nnlo.training.config.faults import FaultToleranceArguments
from nnlo.training.seeds import read_script_seed
from nnlo.training.signals import SignalCatcher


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

    `end_runs` is that of `FunctionTrainer`.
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
        return config, FunctionTrainer(function, end_runs, plan, block, device, folder, seed, signals)

    config, trainer = run_everywhere(world, prepare)

    def launch() -> None:
        with ExitStack() as stack:
            if trainer.block is not None:
                stack.callback(trainer.block.Free)
            if config.folder is not None:
                excepthook.install()
                stack.enter_context(signals)
            stack.enter_context(report_to_supervisor(rank, FaultToleranceArguments.stall_timeout))
            create = trainer.plan.create_search
            world.run(lambda transport: run_search(transport, config.blocks, create, trainer, signals))

    result = run_to_result(world, trainer.plan, launch, function_files=trainer.folder)
    if rank == 0:
        if result.best_folder is not None:
            announce(f"files of the best trial: {result.best_folder}", verbose)
        report_success()
    return result


def _name_folder(config: FunctionSearchConfig) -> str:
    """Where trials keep their files: the search's folder, or a new one that is created if a trial asks for it."""
    return str(config.folder or Path.cwd() / f"{config.name}_{time.strftime('%Y%m%d-%H%M%S')}_{secrets.token_hex(2)}")
