"""Runs a search on the ranks of an mpi4py communicator.

The dry run of a search: each block trains until every worker has made one update, and the first block reports.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np

from nnlo.comm.agreement import attempt, run_on_all_sync
from nnlo.comm.base import Transport
from nnlo.comm.mpi.world import MpiWorld
from nnlo.data.fold import Fold
from nnlo.logs import LOG
from nnlo.manager import MPIManager
from nnlo.manager.devices import DeviceAssignment, deal
from nnlo.optimize.block import Trainer
from nnlo.optimize.cross_validation import FoldTrainer, group_of
from nnlo.optimize.plan import Plan, searched
from nnlo.optimize.search import Search
from nnlo.optimize.space import Space
from nnlo.optimize.trainer import Build, Group, ManagerTrainer
from nnlo.topology import Blocks
from nnlo.training.config.devices import CPU, DeviceArguments
from nnlo.training.signals import Signals


def search_on(comm: Any, blocks: Blocks, plan: Plan, build: Build, checkpoints: Path | None = None) -> Search | None:
    """Run a search on `comm`; all of its ranks call this. Returns the search on rank 0, None elsewhere.

    build: creates the `MPIManager` of a trial on the ranks of a communicator. checkpoints: the folder for the trials'
    checkpoints. Raises the same error on every rank.
    """
    block = comm.Split(blocks.block(comm.rank), comm.rank)
    with Signals() as signals:
        trainer: Trainer = ManagerTrainer(Group(block, build, signals), plan.figure, checkpoints)
        if plan.folds > 1:
            trainer = FoldTrainer(block, plan.folds, build, plan.figure, checkpoints, signals)
        return MpiWorld(comm).run(lambda transport: searched(transport, blocks, plan.make, trainer, signals))


def device_on(comm: Any, blocks: Blocks, wanted: DeviceArguments) -> dict[str, Any]:
    """The device of this rank, as arguments for its trials' managers; blocks on one host take its GPUs in turn.

    Every rank of `comm` calls this. Raises the same OptionsError on every rank.
    """
    heads = [blocks.head(number) for number in range(1, blocks.count + 1)]
    workers = [rank for rank in range(1, comm.size) if rank not in heads]
    found: list[DeviceAssignment] = []

    async def main(transport: Transport) -> None:
        found.append(await deal(transport, wanted, [*workers, *(heads if wanted.master_gpu else [])]))

    MpiWorld(comm).run(main)
    if comm.rank == 0 and found[0].told:
        LOG.info("GPUs: %s", found[0].told)
    own = found[0].devices[comm.rank]
    return {"device": own, "max_gpus": None, "master_gpu": own != CPU and comm.rank in heads}


def rehearse(comm: Any, blocks: Blocks, space: Space, build: Build, folds: int) -> str | None:
    """Dry-run the trial in the middle of the `space`; returns its report on the first block's master, None elsewhere.

    Every rank of `comm` calls this. Raises the same NnloError on every rank.
    """
    group = comm.Split(blocks.block(comm.rank), comm.rank)
    fold = {"train_split": Fold(0, folds)} if folds > 1 else {}
    if fold and comm.rank:
        group = group.Split(group_of(group.rank, group.size, folds).ranks[0], group.rank)
    point = space.from_unit(np.full(len(space.names), 0.5))
    manager = run_on_all_sync(lambda: build(group, point, **fold) if comm.rank else None, undo=leave)
    found, fault = attempt(manager.rehearse if manager else lambda: None)
    told = run_on_all_sync(lambda: given(found, fault), undo=lambda _: None)
    return told if comm.rank == blocks.head(1) else None


def given(found: list[str | None], fault: Exception | None) -> str | None:
    """The only element of `found`. Raises `fault` if there is one."""
    if fault is not None:
        raise fault
    return found[0]


def leave(manager: MPIManager | None) -> None:
    if manager is not None:
        manager.close()
