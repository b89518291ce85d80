"""Starts the programs of the tests of devices under mpirun."""

import sys
from pathlib import Path

from tests.mpi.launch import launch


def launch_on_devices(ranks, *arguments, timeout=600):
    """Run Python with the `arguments`, at the thread level that nnlo takes on a fabric, which the stand-in checks."""
    variables = {"MPI4PY_RC_THREAD_LEVEL": "funneled"}
    root = Path(__file__).parents[2]
    return launch(ranks, [sys.executable, *arguments], timeout=timeout, env=variables, cwd=root)
