"""A stream that shards itself by the MPI rank is refused, also with a single worker. Its right neighbours train."""

import random

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, IterableDataset

import nnlo
from nnlo.errors import DataError
from tests.mpi.bodies import bodies_test

test = bodies_test(ranks=(2, 3), seconds=60, others=())

X = torch.randn(48, 4, generator=torch.Generator().manual_seed(0))


class Stream(IterableDataset):
    def __init__(self, draw_rows):
        self.draw_rows = draw_rows

    def __iter__(self):
        return ((row, row[:1]) for row in self.draw_rows())


def fit(comm, stream):
    return nnlo.fit(nn.Linear(4, 1), DataLoader(stream, 4), loss="mse", epochs=1, comm=comm, verbose=False)


def shuffle(rows, seed=None):
    return rows[random.Random(seed).sample(range(len(rows)), len(rows))]


def simulate(seed=None):
    return torch.from_numpy(np.random.default_rng(seed).random((48, 4), np.float32))


@pytest.mark.parametrize("shuffles", [False, True])
def body_a_shard_by_the_rank_is_refused(comm, shuffles):
    own = X[comm.rank :: comm.size]
    with pytest.raises(DataError, match=r"shard by the MPI rank.*get_worker_info"):
        fit(comm, Stream(lambda: shuffle(own) if shuffles else own))


def body_so_are_shards_with_the_same_labels(comm):
    class Sorted(IterableDataset):
        def __iter__(self):
            return ((X[row], torch.tensor([float(row >= 24)])) for row in range(comm.rank, 48, comm.size))

    with pytest.raises(DataError, match="shards_itself = True"):
        fit(comm, Sorted())


def body_a_simulator_that_is_seeded_by_the_rank_has_to_say_so(comm):
    stream = Stream(lambda: simulate(comm.rank))
    with pytest.raises(DataError, match="shards_itself = True"):
        fit(comm, stream)
    stream.shards_itself = True
    history = fit(comm, stream)
    assert comm.rank or history["epochs"][0]["samples"] == 48 * (comm.size - 1)


def choose_own_rows():
    info = nnlo.get_worker_info()
    return X[info.id :: info.num_workers] if info else X


def body_fresh_samples_and_shards_by_the_worker_train(comm):
    for draw_rows in (simulate, choose_own_rows):
        history = fit(comm, Stream(draw_rows))
        assert comm.rank or history["epochs"][0]["samples"] == 48


def body_another_order_on_each_rank_matters_only_among_workers(comm):
    stream = Stream(lambda: shuffle(X, comm.rank))
    if comm.size == 2:
        history = fit(comm, stream)
        assert comm.rank or history["epochs"][0]["samples"] == 48
    else:
        with pytest.raises(DataError, match="shuffle with the global generator"):
            fit(comm, stream)
