"""Trainings of two peers with exact counts, on any world. As a program under mpirun -np 3, with a device as its
argument, it checks the collectives of torch.distributed against those of MPI on the CPU."""

import os
import sys
from collections import Counter
from unittest import mock

import torch
from torch import nn

from nnlo import Algo, fit
from nnlo.logs import LOG
from tests.support.jobs import Rows, labelled, train

BATCH = 8
BATCH_BYTES = BATCH * (8 * 4 + 8)
#: The parameters of `normalised`, and its float buffers.
VECTOR_BYTES = 4 * (8 * 13 + 2 * 13 + 13 * 4 + 4)
BUFFER_BYTES = 4 * 2 * 13
#: Outside `allreduce`, its statistics travel with the effect of the batches on them.
SUMMAND_BYTES = 2 * BUFFER_BYTES + 4 * 4
#: The sums of loss and accuracy. Beside them, a byte or two say whether the update is finite.
SUMS_BYTES = 2 * 8
INNER = {"optimizer": None, "worker_optimizer_params": {"lr": 0.05}}
COLLECTIVES = {
    "allreduce": {"mode": "allreduce", "optimizer": "adam", "lr": 0.01},
    "buckets": {"mode": "allreduce", "bucket_mib": 1e-4},
    "local": {"mode": "local", "sync_every": 2, **INNER},
    "fp16": {"mode": "allreduce", "compress": "fp16"},
    "powersgd": {"mode": "allreduce", "compress": "powersgd"},
    "vote": {"mode": "vote", "exchange": "collective", "lr": 0.01},
}


def normalised():
    return nn.Sequential(nn.Linear(8, 13, bias=False), nn.BatchNorm1d(13), nn.Tanh(), nn.Linear(13, 4))


def run(world, device, algo, batches=7, bad_row=None, make=normalised, **options):
    """With an odd number of batches, one worker has none in the last round."""
    x, y = labelled(BATCH * batches)
    data = Rows(x, y, BATCH)
    if bad_row is not None:
        x[bad_row, 0] = 3e38
    algo = Algo(**(algo if "optimizer" in algo else {"optimizer": "sgd", "lr": 0.05, **algo}))
    return train(world, data, algo, make, device=str(device), **options)


def assert_same(there, here):
    torch.testing.assert_close(there.state, here.state, rtol=1e-3, atol=1e-4)
    torch.testing.assert_close(there.losses, here.losses, rtol=1e-3, atol=0)
    assert there.last["refused"] == here.last["refused"]


def count_exchange(count, make_world, device, algo, workers_here, **options):
    """What one more exchange of a worker adds to `count`, besides its batches."""
    per_round = 2 * algo.get("sync_every", 1)
    totals = []
    for rounds in (3, 5):
        count.clear()
        run(make_world(), device, algo, rounds * per_round, **options)
        totals.append(Counter(count))
    added = {
        name: (totals[1][name] - totals[0][name]) / 2 / workers_here for name in ("to host", "to device", "blocking")
    }
    added["to device"] -= BATCH_BYTES * per_round / 2
    return added


def check_counts(comm):
    from tests.support.standin import COUNT
    from tests.support.standin.kernels import SHARED

    for name, flags in (("allreduce", 1), ("buckets", 2), ("local", 1), ("fp16", 1)):
        added = count_exchange(COUNT, lambda: comm, "standin", COLLECTIVES[name], 1)
        assert not comm.rank or added == {"to host": SUMS_BYTES + flags, "to device": 0, "blocking": 1}, (name, added)
    through_host = count_exchange(COUNT, lambda: comm, "standin", COLLECTIVES["local"], 1, collective_backend="mpi")
    assert not comm.rank or through_host["to device"] == VECTOR_BYTES + SUMMAND_BYTES, through_host
    os.environ[SHARED] = "the same"
    with mock.patch.object(LOG, "warning") as warning:
        assert count_exchange(COUNT, lambda: comm, "standin", COLLECTIVES["local"], 1) == through_host
    if comm.rank == 0:
        shared, slower = (call.args[1] for call in warning.mock_calls)
        assert shared.startswith("ranks 1, 2 share a GPU")
        assert "through the host and MPI, which is slower than standin_ccl" in slower


def fit_on_all_ranks(comm, **options):
    torch.manual_seed(0)
    model = normalised()
    settings = {"mode": "allreduce", "compress": "bins", "optimizer": "sgd", "lr": 0.05, "batch": BATCH, "epochs": 1}
    fit(model, labelled(BATCH * 7), comm=comm, master_trains=True, verbose=False, **settings, **options)
    return {name: value.cpu() for name, value in model.state_dict().items()}


def main(device):
    if device == "standin":
        import tests.support.standin  # noqa: F401
    from mpi4py import MPI

    comm = MPI.COMM_WORLD
    cases = [(algo, None) for algo in COLLECTIVES.values()]
    cases += [(COLLECTIVES[name], 20) for name in ("allreduce", "buckets")]
    cases += [({"mode": "allreduce", "optimizer": "lbfgs", "max_iter": 2}, None)]
    for algo, bad_row in cases:
        there = run(comm, device, algo, bad_row=bad_row, collective_backend="torch")
        here = run(comm, "cpu", algo, bad_row=bad_row)
        if not comm.rank:
            assert_same(there, here)
    if device in ("cpu", "standin") or torch.accelerator.device_count() > 2:  # three workers exchange slices
        there = fit_on_all_ranks(comm, device=device, collective_backend="torch")
        torch.testing.assert_close(there, fit_on_all_ranks(comm, device="cpu"), rtol=1e-3, atol=1e-4)
    if device == "standin":
        check_counts(comm)


if __name__ == "__main__":
    main(sys.argv[1])
