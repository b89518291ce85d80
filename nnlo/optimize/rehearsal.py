"""The dry run of a search: each block trains until every worker has made one update, and the first block reports."""

from __future__ import annotations

from typing import Any

import numpy as np

from nnlo.comm.agreement import attempt, run_on_all_sync
from nnlo.data.fold import Fold
from nnlo.manager import MPIManager
from nnlo.optimize.crossing import group_of
from nnlo.optimize.space import Space
from nnlo.optimize.trainer import Build
from nnlo.topology import Blocks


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
