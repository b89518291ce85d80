"""Elastic averaging and gradient energy matching over real MPI and on the virtual clock."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest

from nnlo import Algo
from nnlo.comm.virtual import VirtualWorld
from tests.mpi.bodies import bodies_test
from tests.support.jobs import Rows, Run, labelled, train
from tests.support.real_and_virtual import check_equal, network

if TYPE_CHECKING:
    from mpi4py import MPI

test = bodies_test(ranks=(2, 3), seconds=30, others=(3,))

X, Y = labelled(105)
VX, VY = labelled(30, seed=1)


def equals_virtual(comm: MPI.Intracomm, **options: Any) -> None:
    """With one worker what is left is the same, bit for bit: dropout, BatchNorm and a ragged last batch included."""

    def both(where: Any) -> Run | None:
        return train(where, Rows(X, Y, 10), Algo(None, **options), network, epochs=2, seed=4, val=Rows(VX, VY, 30))

    run = both(comm) if comm.size == 2 else None
    if run is not None:
        virtual = both(VirtualWorld(2))
        assert virtual is not None
        check_equal(run, virtual)


def body_asynchronous_easgd_equals_virtual(comm: MPI.Intracomm) -> None:
    equals_virtual(comm, mode="easgd", elastic_force=0.5)


def body_asynchronous_easgd_compressed_equals_virtual(comm: MPI.Intracomm) -> None:
    equals_virtual(comm, mode="easgd", elastic_force=0.5, compress="fp16", sync_every=2)


def body_gem_equals_virtual(comm: MPI.Intracomm) -> None:
    equals_virtual(comm, mode="gem", sync_every=2, gem_variant="code")


@pytest.mark.sampled(4)
@pytest.mark.parametrize("options", [{"mode": "gem"}, {"mode": "easgd", "compress": "fp16", "synchronous": True}])
def body_workers_that_pull_stop_early(comm: MPI.Intracomm, options) -> None:
    """Others' updates are still on their way then: nobody is told to stop twice."""
    algo = Algo(None, validate_every=2, **options)
    run = train(comm, Rows(X, Y, 5), algo, network, epochs=50, val=Rows(VX, VY, 30), target_metric="val_acc,>,0.0")
    if run is not None:
        assert run.history["stop_reason"]
