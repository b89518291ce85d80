"""Runs a search on the ranks of an mpi4py communicator."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from nnlo.comm.base import Transport
from nnlo.comm.mpi_world import MpiWorld
from nnlo.logs import LOG
from nnlo.manager.devices import DeviceAssignment, deal
from nnlo.optimize.block import Trainer
from nnlo.optimize.crossing import FoldTrainer
from nnlo.optimize.plan import Plan, searched
from nnlo.optimize.search import Search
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
