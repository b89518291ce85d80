"""Nodes of a graph over real MPI, as on the virtual clock."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any

import networkx as nx
import pytest
from torch import nn

from nnlo import Algo
from nnlo.comm.virtual import VirtualWorld
from tests.mpi.bodies import bodies_test
from tests.support.jobs import Rows, Run, labelled, same_bits, train

if TYPE_CHECKING:
    from mpi4py import MPI

test = bodies_test(ranks=(5,), seconds=60, sampled=True)

X, Y = labelled(112)
MODES: tuple[dict[str, Any], ...] = (
    {"mode": "dsgd", "graph": "star", "dsgd_order": "combine-then-adapt"},
    {"mode": "dsgd", "graph": "one-peer-exponential"},
    {"mode": "dsgt", "graph": "cycle"},
    {"mode": "dinno", "graph": "cycle", "rho": 0.1},
    {"mode": "choco", "graph": "cycle", "compress": "sign", "choco_gamma": 0.4},
    {"mode": "choco", "graph": lambda number: nx.gnp_random_graph(4, 0.4, seed=number // 2), "compress": "fp16"},
)


def network() -> nn.Module:
    return nn.Sequential(nn.Linear(8, 12), nn.BatchNorm1d(12), nn.ReLU(), nn.Dropout(0.2), nn.Linear(12, 4))


def plain() -> nn.Module:
    return nn.Linear(8, 4)


def trained(comm: Any, options: dict[str, Any], make: Callable[[], nn.Module] = network, **more: Any) -> Run | None:
    algo = Algo("sgd", lr=0.1, **options)
    return train(comm, Rows(X, Y, 5), algo, make, epochs=3, seed=3, val=Rows(X, Y, 112), **more)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("transport", ["auto", "mpi"])
@pytest.mark.parametrize("options", MODES)
def body_nodes_equal_virtual(comm: MPI.Intracomm, transport: str, options) -> None:
    """To the last bit: the mean of the nodes, and the figures of each of them."""
    real = trained(comm, options, transport=transport)
    if real is not None:
        virtual = trained(VirtualWorld(comm.size), options)
        assert virtual is not None and same_bits(real.state, virtual.state)
        for one, other in zip(real.history["epochs"], virtual.history["epochs"], strict=True):
            assert (one["nodes"], one["consensus"]) == (other["nodes"], other["consensus"])


@pytest.mark.sampled(1)
@pytest.mark.parametrize("transport", ["auto", "mpi"])
def body_long_messages_and_checkpoints(comm: MPI.Intracomm, transport) -> None:
    """Weights that are not sent eagerly, and states of several chunks, travel while the nodes go on."""

    def wide() -> nn.Module:
        return nn.Sequential(nn.Linear(8, 12000), nn.Linear(12000, 4))

    options = {"mode": "dsgt", "graph": "one-peer-exponential", "validate_every": 8}
    with TemporaryDirectory() as own:
        folder = comm.bcast(own)
        algo = Algo("sgd", lr=1e-4, **options)
        data = {"seed": 3, "val": Rows(X[:8], Y[:8], 8)}
        saves = {"checkpoint": folder, "checkpoint_interval": 1, "keep": 2, "transport": transport}
        real = train(comm, Rows(X, Y, 14), algo, wide, epochs=2, **data, **saves)
        if real is not None:
            first = min(path for path in Path(folder).iterdir() if path.is_dir())
            resumed = train(VirtualWorld(comm.size), Rows(X, Y, 14), algo, wide, epochs=2, restore=first, **data)
            assert resumed is not None and same_bits(real.state, resumed.state)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("split", ["label", "dirichlet:alpha=0.3"])
def body_parts_that_differ(comm: MPI.Intracomm, split) -> None:
    """Nodes with whole classes each, one of which has more samples than the others."""
    real = trained(comm, MODES[2], plain, data_split=split)
    if real is not None:
        virtual = trained(VirtualWorld(comm.size), MODES[2], plain, data_split=split)
        assert virtual is not None and same_bits(real.state, virtual.state)
        assert real.last["nodes"] == virtual.last["nodes"]
