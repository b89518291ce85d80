"""Limits of MPI libraries and operating systems, over real MPI."""

import sys

from tests.mpi.bodies import bodies_test
from tests.mpi.launch import launch

test_machines = bodies_test("bodies_machines.py", ranks=(3,), seconds=60.0)


def test_mpi_starts_at_the_thread_level_that_is_asked_for(mpi):
    program = "from nnlo.comm.mpi.lifecycle import MPI; print(MPI.Query_thread() == MPI.THREAD_FUNNELED)"
    variables = {"MPI4PY_RC_THREAD_LEVEL": "funneled"}
    result = launch(1, [sys.executable, "-c", program], mpi=mpi, env=variables, timeout=60, forks=False)
    assert result.stdout.strip() == "True", result
