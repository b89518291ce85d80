"""Workers of two ranks each, over real MPI and on the virtual clock."""

from __future__ import annotations

import pytest
import torch
import torch.distributed as dist
from mpi4py import MPI

from nnlo.errors import OptionsError
from tests.mpi.bodies import bodies_test
from tests.support.hierarchies import equals_virtual, trained
from tests.support.jobs import same_bits

test = bodies_test(ranks=(5,), seconds=60, sampled=True)


def body_synchronous_downpour(comm: MPI.Intracomm) -> None:
    equals_virtual(comm, 1, 2, "downpour", synchronous=True, sync_every=2)


@pytest.mark.sweep
def body_allreduce_of_teams(comm: MPI.Intracomm) -> None:
    equals_virtual(comm, 1, 2, "allreduce")
    equals_virtual(comm, 1, 2, "local", sync_every=2)


def body_gloo_adds_up_as_mpi_does(comm: MPI.Intracomm) -> None:
    """Two numbers have one sum; twice in a row, since a group is made for each training."""
    runs = [trained(comm, 1, 2, "downpour", synchronous=True, backend=b) for b in ("mpi", "gloo", "gloo")]
    if runs[0] is not None:
        for run in runs[1:]:
            assert run is not None and run.history["arguments"]["team_backend"] == "gloo"
            assert same_bits(run.state, runs[0].state)


def body_nccl_without_gpus_is_refused_on_every_rank(comm: MPI.Intracomm) -> None:
    if torch.cuda.device_count():
        pytest.skip("there are GPUs here")
    with pytest.raises(OptionsError, match=r"^--team-backend nccl.*: use --team-backend "):
        trained(comm, 1, 2, "downpour", backend="nccl")


def body_torch_distributed_of_the_users_own_is_left_alone(comm: MPI.Intracomm) -> None:
    store = dist.HashStore()
    dist.init_process_group("gloo", store=store, rank=0, world_size=1)
    try:
        with pytest.raises(OptionsError, match=r"this program uses torch\.distributed itself"):
            trained(comm, 1, 2, "downpour", backend="gloo")
        assert dist.is_initialized()
    finally:
        dist.destroy_process_group()


def body_ranks_that_do_not_divide_are_refused_on_every_rank(comm: MPI.Intracomm) -> None:
    with pytest.raises(OptionsError, match="do not divide into"):
        trained(comm, 4, 2, "downpour")
