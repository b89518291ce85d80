"""M workers are one process over real MPI, to the last bit on dyadic data."""

from __future__ import annotations

from typing import TYPE_CHECKING
from unittest import mock

import numpy as np
import pytest
import torch
from torch import nn

from nnlo import Algo
from nnlo.comm.shm import group as shared_group
from tests.mpi.bodies import bodies_test
from tests.support.dyadic import PARTS, SAME, allreduce, integers, linear, local, one_process
from tests.support.jobs import Batches, Rows, cut, same_bits, train

if TYPE_CHECKING:
    from mpi4py import MPI

test = bodies_test(ranks=(5,), seconds=60, sampled=True)

#: Vectors that are longer than SHORT are averaged in slices.
VECTORS = pytest.mark.parametrize("short", [shared_group.SHORT, 0], ids=["unsliced", "sliced"])


@pytest.mark.sampled(1)
@pytest.mark.parametrize("name", SAME)
@VECTORS
def body_m_workers_are_one_process(comm: MPI.Intracomm, name, short) -> None:
    """Of a power of two of them; the last round is of one alone."""
    workers, batch = comm.size - 1, 8
    sizes = [batch] * (3 * workers) + [4]
    x, y = integers(sum(sizes))
    x, y = x[: sum(sizes)], y[: sum(sizes)]
    with mock.patch.object(shared_group, "SHORT", short):
        run = train(comm, Batches(cut(x, y, sizes)), SAME[name], linear)
    if run is not None:
        reference = one_process(cut(x, y, [workers * batch] * 3 + [4]))
        assert same_bits(run.state, reference.state_dict())


def deep() -> nn.Module:
    torch.manual_seed(7)
    return nn.Sequential(nn.Linear(4, 5), nn.BatchNorm1d(5), nn.Tanh(), nn.Linear(5, 2))


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    "algo", [allreduce(**PARTS), local(sync_every=3, post_local_from=1)], ids=["allreduce", "local"]
)
@pytest.mark.parametrize("has_one_batch", [True, False])
@VECTORS
def body_an_epoch_of_uneven_shares_ends_for_all(comm: MPI.Intracomm, algo, has_one_batch, short) -> None:
    """Fewer batches than workers, and one more than they share evenly."""
    x, y = (array.astype("float32") for array in integers(8 * comm.size))
    rows = 8 if has_one_batch else 8 * comm.size
    with mock.patch.object(shared_group, "SHORT", short):
        run = train(comm, Rows(x[:rows], y[:rows], 8), algo, deep, epochs=3)
    if run is not None:
        assert [entry["samples"] for entry in run.history["epochs"]] == [rows, 2 * rows, 3 * rows]


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    "algo",
    [allreduce(**PARTS), local(outer_momentum=0.5), Algo(None, mode="local", loss="mse")],
    ids=["allreduce", "outer_momentum", "local"],
)
@VECTORS
def body_a_worker_whose_gradient_is_not_finite_is_left_out(comm: MPI.Intracomm, algo, short) -> None:
    x, y = integers(8 * 2 * (comm.size - 1))
    x[9] = np.nan
    with mock.patch.object(shared_group, "SHORT", short):
        run = train(comm, Batches(cut(x, y, [8] * (2 * (comm.size - 1)))), algo, linear, epochs=2)
    if run is not None:
        assert all(torch.isfinite(value).all() for value in run.state.values())
        assert sum(entry["refused_samples"] for entry in run.history["epochs"]) == 2 * 8
