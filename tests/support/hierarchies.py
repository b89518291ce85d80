"""Trainings with teams and aggregators over real MPI, compared with the virtual clock."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from nnlo import Algo
from nnlo.algos import MODES
from tests.support.jobs import Rows, Run, labelled, on_one_host, train
from tests.support.real_and_virtual import check_equal, network

if TYPE_CHECKING:
    from mpi4py import MPI

X, Y = labelled(105)
VX, VY = labelled(30, seed=1)


def algo(mode: str, **options: Any) -> Algo:
    settings = {"lr": 0.05} if MODES[mode].needs_optimizer else {}
    return Algo("momentum" if settings else None, mode=mode, **settings, **options)


def trained(where: Any, masters: int, processes: int, mode: str, *, backend: str = "mpi", **options: Any) -> Run | None:
    return train(
        where, Rows(X, Y, 10), algo(mode, **options), network, epochs=2, seed=4, val=Rows(VX, VY, 30),
        num_masters=masters, num_processes=processes, team_backend=backend, worker_accuracy=True,
    )  # fmt: skip


def equals_virtual(comm: MPI.Intracomm, masters: int, processes: int, mode: str, **options: Any) -> None:
    """What is left is the same, bit for bit: dropout, BatchNorm and a ragged last batch included."""
    run = trained(comm, masters, processes, mode, **options)
    assert (run is None) == (comm.rank > 0)
    if run is not None:
        virtual = trained(on_one_host(comm.size), masters, processes, mode, **options)
        assert virtual is not None
        check_equal(run, virtual)
        assert run.history["workers"] == virtual.history["workers"]
