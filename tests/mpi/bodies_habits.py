"""Custom loops that are composed of common habits, on one to three ranks, against plain torch."""

import pytest

from tests.mpi.bodies import bodies_test
from tests.support.habits.cases import covering_seeds, draw_case
from tests.support.habits.checks import judge

test = bodies_test(ranks=(3,), seconds=90, others=())


@pytest.mark.sampled(1)
@pytest.mark.parametrize("seed", covering_seeds())
def body_a_composed_loop(comm, seed):
    case = draw_case(seed)
    verdict, reason = judge(comm, case)
    assert verdict != "FAILED", f"{case}\n{reason}"
