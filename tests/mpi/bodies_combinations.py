"""Random combinations of options, and each fast path against the general one, on real ranks."""

from __future__ import annotations

import pytest

from tests.combinations.cases import FAST_PATHS, MOST_RANKS, draw
from tests.combinations.runner import run_cases
from tests.mpi.bodies import bodies_test

test = bodies_test(ranks=(MOST_RANKS,), seconds=300, others=())


@pytest.mark.sweep
def body_fast_paths_give_the_results_of_the_general_ones(comm):
    counts, faults = run_cases(FAST_PATHS, comm)
    assert faults == []
    assert comm.rank or counts["general path"] == len(FAST_PATHS)


@pytest.mark.sweep
def body_random_combinations(comm):
    """`mpirun -np 5 python -m tests.combinations` tries more."""
    counts, faults = run_cases({seed: draw(seed) for seed in range(1000, 1030)}, comm)
    assert faults == []
    assert comm.rank or counts["general path"] >= 12
