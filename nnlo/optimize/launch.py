"""Runs a search, or its dry run, on the ranks of an mpi4py communicator or in one process."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, suppress
from pathlib import Path
from typing import Any

import numpy as np

from nnlo.comm.agreement import all_gather_object, run_everywhere, run_on_all_sync, try_call
from nnlo.comm.base import Transport, World
from nnlo.comm.virtual.local import LocalWorld
from nnlo.data.fold import Fold
from nnlo.errors import OptionsError
from nnlo.logs import announce, log_as_coordinator
from nnlo.manager import MPIManager
from nnlo.manager.devices import DeviceAssignment, assign_device_alone, log_assignment, take_devices
from nnlo.optimize.plan import SearchPlan, run_search
from nnlo.optimize.search import Search
from nnlo.optimize.space import Space
from nnlo.optimize.training.allocation import BlockRoles
from nnlo.optimize.training.block import DISPATCHER, TrialTrainer
from nnlo.optimize.training.cross_validation import FoldTrainer, TopologyFactory, fold_group_of
from nnlo.optimize.training.trainer import ManagerFactory, ManagerTrainer, TrainingRunner
from nnlo.reporting.advice import describe_carrier, describe_computing
from nnlo.runtime.alarm import alarm_scope
from nnlo.runtime.held_signal import release_sigusr1
from nnlo.runtime.reservation import LOCK_FILE, Reservation
from nnlo.runtime.status import supervised_status
from nnlo.runtime.supervision import watch_supervisor
from nnlo.runtime.threads import (
    ThreadLimits,
    limit_threads,
    own_placement,
    set_threads,
    share_read_threads,
)
from nnlo.topology import Blocks
from nnlo.training.config.devices import CPU, DeviceArguments
from nnlo.training.signals import SignalCatcher


def search_world(comm: Any) -> World:
    """The world of a search: the ranks of `comm`, or this process alone, which then does not load MPI."""
    if comm is None or isinstance(comm, World):
        return LocalWorld(1)
    if not hasattr(comm, "size"):
        raise OptionsError(f"comm must be a communicator, such as MPI.COMM_WORLD, not {comm!r}")
    if comm.size == 1:
        return LocalWorld(1)
    from nnlo.comm.mpi.world import MpiWorld

    return MpiWorld(comm)


def divide_ranks(comm: Any, block_size: int | None, split_batches: bool) -> Blocks | None:
    """`Blocks.of` for the ranks of `comm`; None for a search in one process. Raises OptionsError."""
    if comm is None or isinstance(comm, World) or comm.size == 1:
        return None
    return Blocks.of(comm.size, block_size, split_batches)


def launch_search(
    comm: Any,
    blocks: Blocks | None,
    plan: SearchPlan,
    build: ManagerFactory,
    checkpoints: Path | None = None,
    catches_signals: bool = True,
) -> Search | None:
    """Run a search, and return it on rank 0. All ranks of `comm` call this, and all raise the same error.

    Args:
        comm: An mpi4py communicator or, without `blocks`, anything that a manager takes for one process.
        blocks: The division of its ranks; None to train one trial after another in this process.
        checkpoints: The folder for the trials' checkpoints; None to keep none.
        catches_signals: Whether a signal ends the search in order, with `Preempted`.
    """
    signals = SignalCatcher()
    own_folds = tuple(range(plan.folds))
    runner = TrainingRunner(comm if blocks is None else None, build, signals)
    is_block_head = False
    if blocks is not None and min(map(len, blocks)) == 1:
        run_everywhere(search_world(comm), _share_cores)
    if blocks is not None and blocks.size > 1:
        from nnlo.optimize.training.mpi_runner import MpiTrainingRunner

        block = comm.Split(blocks.block(comm.rank), comm.rank)
        fold_group = fold_group_of(block.rank, block.size, plan.folds, plan.topology)
        if plan.folds > 1:
            block = block.Split(fold_group.ranks[0], block.rank)
        own_folds = fold_group.folds
        if block.size > 1:
            runner = MpiTrainingRunner(block, build, signals)
            is_block_head = block.rank == 0
    only_pt = plan.files is None
    trainer: TrialTrainer = ManagerTrainer(runner, plan.objective, checkpoints, only_pt)
    if plan.folds > 1:
        trainer = FoldTrainer(runner, own_folds, plan.folds, plan.objective, checkpoints, only_pt)

    async def search(transport: Transport) -> Search | None:
        # A training knows only the ranks of its own block, and the other blocks of its host need cores too.
        places = await all_gather_object(transport, own_placement())
        read_threads = share_read_threads(transport.rank, places, masters=[DISPATCHER])
        torch_threads = ThreadLimits.of_this_process().share(transport.rank, places, masters=[DISPATCHER])
        with limit_threads(read=read_threads, torch=torch_threads):
            return await run_search(transport, blocks, plan.create_search, trainer, signals)

    with (
        signals if catches_signals else release_sigusr1(),
        alarm_scope(),  # the trials share an alarm process
        log_as_coordinator() if is_block_head else nullcontext(),
    ):
        result = search_world(comm).run(search)
    signals.pass_on()
    runner.close()
    return result


async def _share_cores(transport: Transport) -> None:
    """Divide each host's cores among ranks that train alone, since a training in one process would take them all."""
    set_threads(transport.rank, await all_gather_object(transport, own_placement()), masters=[DISPATCHER])


@contextmanager
def report_to_supervisor(rank: int, stall_timeout: float) -> Iterator[None]:
    """Within the body, rank 0 tells `nnlo supervise`, if that has started the job, that the search is alive."""
    watch_supervisor()
    status = supervised_status()
    if rank != 0 or status is None:
        yield
        return
    heartbeat = Reservation(status.folder / LOCK_FILE, status.job, str(status.folder), "name another folder")
    try:
        status.update(state="running", stall_timeout=stall_timeout)
        yield
    finally:
        heartbeat.release()


def announce_devices(
    options: DeviceArguments, assignment: DeviceAssignment, blocks: Blocks | None, verbose: bool
) -> None:
    """On rank 0, say what the trials compute on. A block exchanges by MPI, so that it can outlive a failed trial."""
    exchange = f"gradients {describe_carrier('')}" if blocks and blocks.size > 1 else ""
    announce(describe_computing(assignment.gpu_models, exchange), verbose)
    log_assignment(options, assignment)


def announce_device_alone(options: DeviceArguments, verbose: bool) -> None:
    """Like `announce_devices`, for a search in one process, whose trials take their device themselves."""
    with suppress(OptionsError):  # which the trials report
        announce(describe_computing(assign_device_alone(options).gpu_models), verbose)


def assign_device(
    comm: Any, blocks: Blocks, options: DeviceArguments, roles: BlockRoles
) -> tuple[dict[str, Any], DeviceAssignment]:
    """Make this rank's device the current one; returns it as arguments for its trials' managers, and all devices.

    The workers on a host take its GPUs in turn, whatever their blocks, and then the masters that are no workers. Every
    rank of `comm` calls this, and all raise the same OptionsError.
    """
    masters = roles.list_masters(blocks)
    workers = roles.list_workers(blocks)
    world = search_world(comm)
    assignment = run_everywhere(world, lambda transport: take_devices(world, transport, options, workers, masters))
    device = assignment.devices[comm.rank]
    has_master_gpu = options.master_gpu and device != CPU and comm.rank in masters
    shares_gpu = comm.rank not in assignment.unshared_gpus
    return {"device": device, "max_gpus": None, "master_gpu": has_master_gpu, "shares_gpu": shares_gpu}, assignment


def dry_run_trial(
    comm: Any, blocks: Blocks | None, space: Space, build: ManagerFactory, folds: int, topology: TopologyFactory
) -> str | None:
    """Dry-run the trial in the middle of the `space`: each block trains until every worker has made one update.

    Every rank of `comm` calls this, and all raise the same NnloError.

    Returns:
        The report on the master of the first block of full size, None on the other ranks.
    """
    fold = {"train_split": Fold(0, folds)} if folds > 1 else {}
    point = space.from_unit(np.full(len(space.names), 0.5))
    if blocks is None:
        return build(comm, point, **fold).rehearse()
    group = comm.Split(blocks.block(comm.rank), comm.rank)
    if fold and comm.rank:
        group = group.Split(fold_group_of(group.rank, group.size, folds, topology).ranks[0], group.rank)
    manager = run_on_all_sync(lambda: build(group, point, **fold) if comm.rank else None, undo=_close)
    results, error = try_call(manager.rehearse if manager else lambda: None)
    report = run_on_all_sync(lambda: _result_or_raise(results, error))
    largest = max(blocks, key=len)
    return report if comm.rank == largest[0] else None


def _result_or_raise(results: list[str | None], error: Exception | None) -> str | None:
    """Return the result of an `try_call`, or raise its error."""
    if error is not None:
        raise error
    return results[0]


def _close(manager: MPIManager | None) -> None:
    if manager is not None:
        manager.close()
