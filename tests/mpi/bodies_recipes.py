"""A recipe that stale gradients ruin."""

import io
from contextlib import redirect_stderr

import torch

import nnlo
from tests.mpi.bodies import bodies_test
from tests.support.recipes import MOMENTUM, cnn, fit_digits

test = bodies_test(ranks=(5,), seconds=90, others=())


def body_sgd_with_momentum_learns_as_in_allreduce(comm):
    allreduce = fit_digits(cnn(), comm, mode="allreduce", epochs=12, schedule="cosine", **MOMENTUM)["epochs"][-1]
    default = fit_digits(cnn(), comm, epochs=12, schedule="cosine", **MOMENTUM)["epochs"][-1]
    assert allreduce["val_acc"] > 0.9
    assert default["val_acc"] > allreduce["val_acc"] - 0.02
    assert default["staleness"]["max"] == 0


def body_rounds_count_batches(comm):
    history = fit_digits(cnn(), comm, epochs=None, rounds=10, **MOMENTUM)
    assert history["epochs"][-1]["samples"] == 10 * 32


def body_only_rank_zero_explains_the_default_mode(comm):
    with redirect_stderr(io.StringIO()) as said:
        nnlo.fit(torch.nn.Linear(2, 1), (torch.ones(8, 2), torch.ones(8, 1)), loss="mse", batch=2, epochs=1, comm=comm)
    line = f"{comm.size - 1} workers each take batches of their own, and updates are asynchronous; give split_batches"
    assert said.getvalue().count(line) == (comm.rank == 0)
