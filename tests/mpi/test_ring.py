"""The collectives of long vectors between hosts, over real MPI."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from tests.mpi.launch import launch


@pytest.mark.parametrize("mpi", ["openmpi"], indirect=True)
def test_ranks_are_killed_during_sums(mpi):
    """Rank 2 shares a host with its leader, rank 1 leads a host, and rank 3 has one to itself."""
    program = [sys.executable, "-m", "tests.mpi.scripts.dying_sum", "2", "1", "3"]
    result = launch(7, program, mpi=mpi, cwd=Path(__file__).parents[2], flags=("--with-ft", "ulfm"), timeout=40)
    assert result.code == 0, result
    assert result.stdout.split() == [str([0.0 + 4 + 5 + 6])] * 4, result
