"""The thread level of a real MPI."""

import sys

from tests.mpi.launch import launch


def test_mpi_starts_at_the_thread_level_that_is_asked_for(mpi):
    program = "from nnlo.comm.mpi.lifecycle import MPI; print(MPI.Query_thread() == MPI.THREAD_FUNNELED)"
    variables = {"MPI4PY_RC_THREAD_LEVEL": "funneled"}
    result = launch(1, [sys.executable, "-c", program], mpi=mpi, env=variables, timeout=60, forks=False)
    assert result.stdout.strip() == "True", result
