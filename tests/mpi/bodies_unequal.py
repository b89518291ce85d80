"""Bodies for test_unequal.py: eight real workers, whose batches sleep."""

from __future__ import annotations

import tempfile
import time

from mpi4py import MPI

from tests.support.counting import EPOCHS, Counting, check_each_sample_counts_once, count, steps
from tests.support.jobs import meet


def trained(comm: MPI.Intracomm, slow_seconds: float, **options):
    def sleep(module, inputs):
        time.sleep(slow_seconds if comm.rank == 3 else 0.03)

    model = Counting()
    model.register_forward_pre_hook(sleep)
    meet(comm)
    return count(comm, model, **options)


def body_the_batches_of_a_slow_worker_go_to_others_and_each_counts_once(comm: MPI.Intracomm) -> None:
    for transport in ("auto", "mpi"):
        with tempfile.TemporaryDirectory() as folder:
            run = trained(comm, 0.2, transport=transport, checkpoint=comm.bcast(folder))
            meet(comm)
        check_each_sample_counts_once(run)
        assert run.last["ranks"]["3"]["updates"] < run.last["ranks"]["4"]["updates"]


def body_equal_workers_wait_for_each_other(comm: MPI.Intracomm) -> None:
    assert steps(trained(comm, 0.03)) == [12] * EPOCHS
