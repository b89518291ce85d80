"""More than two workers exchange slices over real MPI."""

from __future__ import annotations

import math
from unittest import mock

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from nnlo.comm.virtual import VirtualWorld
from tests.mpi.bodies import bodies_test
from tests.support import loops, peer_runs
from tests.support.jobs import labelled, same_bits
from tests.support.sliced_means import train_by_equations

test = bodies_test(ranks=(4,), seconds=60, sampled=True)

ROUTES = {"shm": {"transport": "shm"}, "mpi": {"transport": "mpi"}, "gloo": {"collective_backend": "torch"}}


def wide():
    torch.manual_seed(1)
    return loops.network(nn.Linear(8, 200), nn.Tanh(), nn.Linear(200, 8)).double()


@pytest.mark.sampled(1)
@pytest.mark.parametrize("route", ROUTES)
def body_the_bits_are_those_of_the_virtual_clock(comm, route):
    algo = {"mode": "allreduce", "compress": "bins"}
    run = peer_runs.run(comm, "cpu", algo, make=lambda: nn.Linear(8, 5000), **ROUTES[route])
    if run is not None:
        virtual = peer_runs.run(VirtualWorld(comm.size), "cpu", algo, make=lambda: nn.Linear(8, 5000))
        assert same_bits(run.state, virtual.state)


def body_an_own_loop_follows_the_equations(comm):
    x, y = labelled(48, inputs=6, classes=3)
    loader = DataLoader(TensorDataset(torch.tensor(x).double(), torch.tensor(y)), 4)
    with loops.running(comm, mode="allreduce", compress="bins:bits=4") as run:
        state = loops.train(run, wide(), loader, loops.plain_sgd)
        loops.assert_alike_on_all(run, state)
    loops.assert_close(state, train_by_equations("bins:bits=4", wide(), list(loader), comm.size, [0.1, 0.05]))


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("mode", "transport"), [("allreduce", "mpi"), ("local", "shm")])
def body_the_mean_of_a_long_tensor_is_not_gathered(comm, mode, transport):
    from nnlo.comm.mpi.transport import MpiTransport

    numbers = torch.arange(20_000.0).view(100, 200).T
    gather = MpiTransport.all_gather_bytes

    def check(batch=None):
        with mock.patch.object(MpiTransport, "all_gather_bytes", autospec=True, side_effect=gather) as spy:
            mean = run.mean(numbers * (run.worker or math.nan), run.worker)
        torch.testing.assert_close(mean, numbers * (1 + 4 + 9) / (1 + 2 + 3))
        assert all(len(call.args[1]) < numbers.numel() for call in spy.mock_calls)

    with loops.running(comm, mode=mode, transport=transport) as run:
        check()
        loops.train(run, loops.network(), loops.batches(4, 32), epochs=1, each_step=check)
        check()
