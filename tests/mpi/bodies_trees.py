"""Heads of masters, of seven ranks, over real MPI and on the virtual clock."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest
from torch import nn

from nnlo import Algo
from nnlo.topology import Topology
from tests.mpi.bodies import bodies_test
from tests.support.hierarchies import algo, equals_virtual
from tests.support.jobs import Rows, labelled, train
from tests.support.real_and_virtual import Uneven

if TYPE_CHECKING:
    from mpi4py import MPI

test = bodies_test(ranks=(7,), seconds=60, others=())

X, Y = labelled(105)
TREE, TREE_OF_TEAMS = (3, 1), (3, 2)
"""Masters and processes of a worker."""


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("masters", "processes"), [TREE, TREE_OF_TEAMS])
def body_synchronous_downpour(comm: MPI.Intracomm, masters, processes) -> None:
    equals_virtual(comm, masters, processes, "downpour", synchronous=True, sync_every=2)


def body_synchronous_easgd(comm: MPI.Intracomm) -> None:
    equals_virtual(comm, *TREE, "easgd", synchronous=True, elastic_lr=0.05)


def body_votes(comm: MPI.Intracomm) -> None:
    equals_virtual(comm, *TREE, "sign")


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("masters", "processes"), [TREE, TREE_OF_TEAMS])
@pytest.mark.parametrize("mode", ["downpour", "gem", "easgd"])
def body_asynchronous_training_takes_every_sample(comm: MPI.Intracomm, masters, processes, mode) -> None:
    leads = {str(lead) for lead in Topology.of(comm.size, masters, processes).leads}
    run = train(
        comm, Rows(X, Y, 5), algo(mode), lambda: nn.Linear(8, 4), epochs=4, num_masters=masters,
        num_processes=processes,
    )  # fmt: skip
    if run is not None:
        epochs = run.history["epochs"]
        ranks = [(rank, one) for entry in epochs for rank, one in entry["ranks"].items()]
        assert run.last["samples"] == 4 * len(Y) == sum(one["samples"] for _, one in ranks)
        assert {rank for rank, _ in ranks} <= leads
        assert sum(sum(entry["staleness"]["histogram"]) for entry in epochs) == 4 * 21


@pytest.mark.sampled(1)
@pytest.mark.parametrize("options", [{}, {"synchronous": True}])
def body_uneven_generators_never_hang(comm: MPI.Intracomm, options) -> None:
    masters, processes = TREE_OF_TEAMS
    run = train(
        comm, Uneven(4), Algo("sgd", lr=0.01, **options), lambda: nn.Linear(8, 4), epochs=2,
        num_masters=masters, num_processes=processes,
    )  # fmt: skip
    if run is not None:
        assert run.history["outcome"] == "done" and run.last["samples"] > 0
