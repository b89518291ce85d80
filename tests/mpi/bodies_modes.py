"""Every row of the table of modes, over real MPI."""

from __future__ import annotations

import functools
import gc
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import pytest
import torch
from torch import nn

from nnlo.algos import Pattern
from nnlo.comm import world_comm
from nnlo.comm.virtual import VirtualWorld
from tests.conformance.table import TABLE, Row
from tests.mpi.bodies import bodies_test
from tests.support.jobs import Rows, Run, labelled, same_bits, train

if TYPE_CHECKING:
    from mpi4py import MPI

test = bodies_test(ranks=(3,), seconds=240, others=())

X, Y = labelled(90)
EPOCHS = 2
ROWS = [row for row in TABLE if row.workers <= 2]


def network() -> nn.Module:
    return nn.Sequential(nn.Linear(8, 12), nn.BatchNorm1d(12), nn.ReLU(), nn.Linear(12, 4))


def trained(row: Row, comm: Any) -> Run | None:
    """On 18 batches of 5 and a network with statistics."""
    algo = row.algo("categorical_crossentropy", row.digits)
    return train(comm, Rows(X, Y, 5), algo, network, epochs=EPOCHS, seed=3, val=Rows(X, Y, 90))


def ends(row: Row, workers: int) -> list[int]:
    """The samples at which epochs end: nodes of a graph go on to the end of a round, with batches of theirs again."""
    algorithm = row.algo("mse", row.digits).algorithm
    whole = workers * 5 * algorithm.sync_every if algorithm.pattern is Pattern.GOSSIP else 1
    return [-(-samples // whole) * whole for samples in (90, 180)]


@contextmanager
def uncollected() -> Iterator[None]:
    """Without garbage collections."""
    gc.disable()
    try:
        yield
    finally:
        gc.enable()


def open_files() -> int:
    return len(os.listdir("/proc/self/fd"))


def frees_all_but(files: int, seconds: float = 5.0) -> bool:
    """Whether no more than `files` are open soon: Python's thread pool lets go of its last task after the result."""
    deadline = time.monotonic() + seconds
    while open_files() > files and time.monotonic() < deadline:
        time.sleep(0.01)
    return open_files() <= files


@functools.cache
def warm_up() -> None:
    """The first training of a process opens files that stay open."""
    trained(TABLE[0], world_comm())
    gc.collect()


@pytest.mark.sampled(2)
@pytest.mark.parametrize("row", ROWS, ids=[row.id for row in ROWS])
def body_every_mode_trains(comm: MPI.Intracomm, row) -> None:
    """And frees the memory that ranks share, which is an open file each. Synchronous ones equal the virtual clock.

    With two workers, sums come out the same in any order.
    """
    assert comm.size == 3
    warm_up()
    with uncollected():
        before, run = open_files(), trained(row, comm)
        assert frees_all_but(before)
    assert (run is None) == (comm.rank > 0)
    if run is not None:
        assert run.history["outcome"] == "done"
        assert [entry["samples"] for entry in run.history["epochs"]] == ends(row, comm.size - 1)
        assert all(torch.isfinite(value).all() for value in run.state.values())
        assert run.last["updates"] > 0 and not any(entry["refused"] for entry in run.history["epochs"])
        assert not same_bits(run.state, network().state_dict())
        if row.algo("mse", row.digits).algorithm.synchronous and "backup_workers" not in row.options:
            virtual = trained(row, VirtualWorld(comm.size))
            assert virtual is not None and same_bits(run.state, virtual.state)
            assert run.losses == virtual.losses and run.last["val_loss"] == virtual.last["val_loss"]
