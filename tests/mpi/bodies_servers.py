"""Several parameter servers over real MPI, against one on the virtual clock."""

from __future__ import annotations

import tempfile
from typing import TYPE_CHECKING, Any
from unittest import mock

import pytest
import torch
from torch import nn

import nnlo
from nnlo.comm.virtual import VirtualWorld
from nnlo.roles.shards.channel import ZeroCopyLink
from tests.mpi.bodies import bodies_test
from tests.support.hierarchies import algo
from tests.support.jobs import Rows, Run, labelled, same_bits, train, train_here
from tests.support.sliced_model import SGD, Network

if TYPE_CHECKING:
    from mpi4py import MPI

test = bodies_test(ranks=(4,), seconds=120, sampled=True)

X, Y = labelled(65)
SERVERS = 2
TRANSPORTS = ("auto", "mpi")


def wide() -> nn.Module:
    """Its slices are too long to be sent before the receiver asks for them."""
    return nn.Sequential(nn.Linear(8, 4000), nn.Dropout(0.2), nn.Linear(4000, 4))


def trained(comm: Any, mode: str, options: dict[str, Any], epochs: int = 2, **more: Any) -> Run | None:
    return train(comm, Rows(X, Y, 10), algo(mode, **options), wide, epochs=epochs, num_servers=SERVERS, **more)


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("mode", "options"), [("downpour", {"synchronous": True, "clip_norm": 1.0}), ("sign", {})])
def body_synchronous_runs_resume_and_equal_those_of_one_server(comm: MPI.Intracomm, mode, options) -> None:
    with tempfile.TemporaryDirectory() as own:
        folder = comm.bcast(own)
        runs = []
        for transport in TRANSPORTS:
            given = {"transport": transport, "checkpoint": f"{folder}/{mode}-{transport}"}
            trained(comm, mode, options, epochs=1, **given)
            runs.append(trained(comm, mode, options, restore="auto", **given))
        if runs[0] and runs[1]:
            world = VirtualWorld(comm.size - SERVERS + 1)
            one = train_here(world, Rows(X, Y, 10), algo(mode, **options), wide, epochs=2)
            assert same_bits(runs[0].state, runs[1].state)
            torch.testing.assert_close(runs[0].state, one.state)
        comm.Barrier()


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("mode", "options"),
    [("downpour", {"pipeline": True, "max_staleness": 2, "compress": "topk"}), ("gem", {}), ("easgd", {})],
)
@pytest.mark.parametrize("transport", TRANSPORTS)
def body_asynchronous_training_takes_every_sample(comm: MPI.Intracomm, mode, options, transport) -> None:
    if run := trained(comm, mode, options, transport=transport):
        assert run.last["samples"] == 2 * len(Y)
        assert set(run.last["ranks"]) <= {str(rank) for rank in range(SERVERS, comm.size)}


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    "options",
    [
        {**SGD, "clip_norm": 0.1},
        {**SGD, "pipeline": True},
        {**SGD, "aggregate": 2, "validate_every": 4},
        {"mode": "easgd"},
        {"mode": "gem"},
    ],
)
def body_slices_that_are_not_copied_give_the_bits_of_the_virtual_clock(comm: MPI.Intracomm, options) -> None:
    """With one worker, asynchronous runs repeat too. The network has statistics, and gradients that are missing."""
    servers = comm.size - 1
    given = {"epochs": 2, "num_servers": servers, "val": Rows(X, Y, 10)}
    with mock.patch.object(ZeroCopyLink, "send_update", autospec=True, side_effect=ZeroCopyLink.send_update) as direct:
        run = train(comm, Rows(X, Y, 13), nnlo.Algo(**options), Network, transport="mpi", **given)
    assert direct.call_count == (2 * 5 * (servers - 1) if comm.rank == servers else 0)
    if run:
        virtual = train_here(VirtualWorld(comm.size), Rows(X, Y, 13), nnlo.Algo(**options), Network, **given)
        assert same_bits(run.state, virtual.state)


def body_fit_leaves_the_weights_on_servers_too(comm: MPI.Intracomm) -> None:
    model = nn.Linear(8, 4)
    history = nnlo.fit(model, (X, Y), comm=comm, num_servers=SERVERS, epochs=1, batch=10, verbose=False)
    assert history["arguments"]["n_servers"] == SERVERS
    assert len({str(weights) for weights in comm.allgather(model.weight.tolist())}) == 1
