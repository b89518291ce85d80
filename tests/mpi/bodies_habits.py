"""Bodies for test_habits.py."""

import pytest

from tests.support.habits.cases import covering_seeds, draw_case
from tests.support.habits.checks import judge


@pytest.mark.parametrize("seed", covering_seeds())
def body_a_composed_loop(comm, seed):
    case = draw_case(seed)
    verdict, reason = judge(comm, case)
    assert verdict != "FAILED", f"{case}\n{reason}"
