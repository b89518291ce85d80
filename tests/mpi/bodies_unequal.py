"""Eight real workers, whose batches sleep."""

from __future__ import annotations

import tempfile
import time
from typing import TYPE_CHECKING
from unittest import mock

import pytest

from nnlo.runtime.work_clock import WorkClock
from tests.mpi.bodies import bodies_test
from tests.support.counting import EPOCHS, Counting, check_each_sample_counts_once, count, steps
from tests.support.jobs import meet

if TYPE_CHECKING:
    from mpi4py import MPI

test = bodies_test(ranks=(9,), seconds=90, others=())


def trained(comm: MPI.Intracomm, **options):
    def sleep(module, inputs):
        time.sleep(0.2 if comm.rank == 3 else 0.03)

    model = Counting()
    model.register_forward_pre_hook(sleep)
    meet(comm)
    return count(comm, model, **options)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("transport", ["auto", "mpi"])
def body_the_batches_of_a_slow_worker_go_to_others_and_each_counts_once(comm: MPI.Intracomm, transport) -> None:
    with tempfile.TemporaryDirectory() as folder:
        run = trained(comm, transport=transport, checkpoint=comm.bcast(folder))
        meet(comm)
    check_each_sample_counts_once(run)
    assert run.last["ranks"]["3"]["updates"] < run.last["ranks"]["4"]["updates"]


def body_equal_workers_wait_for_each_other(comm: MPI.Intracomm) -> None:
    """Their times are given, since on a busy machine real workers do differ."""
    with mock.patch.object(WorkClock, "take_seconds", return_value=0.03):
        run = count(comm)
    assert steps(run) == [12] * EPOCHS
