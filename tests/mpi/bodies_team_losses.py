"""A team of three real ranks with unequal parts trains as a plain loop does, with BatchNorm and a Dice loss."""

from __future__ import annotations

from mpi4py import MPI

from tests.mpi.bodies import bodies_test
from tests.support.segmentation import check_fit, dice, make_loader, make_model

test = bodies_test(ranks=(4,), seconds=90, sampled=True)


def body_batch_norm_and_dice(comm: MPI.Intracomm) -> None:
    for options in ({}, {"mode": "allreduce"}, {"team_backend": "gloo"}):
        check_fit(comm, make_model(), make_loader(), dice, comm.rank == 0, n_processes=3, **options)


def body_dice_without_batch_norm(comm: MPI.Intracomm) -> None:
    check_fit(comm, make_model(has_norm=False), make_loader(), dice, comm.rank == 0, n_processes=3)
