"""Which shares of a job's time are worth advice."""

import pytest

from nnlo.reporting.profiling.timeline import is_validation_long


@pytest.mark.parametrize(
    ("validation", "rest", "is_long"), [(2, 98, False), (30, 70, True), (0.3, 0.7, False), (0, 0, False)]
)
def test_validation_is_long_only_with_a_real_share_of_the_time(validation, rest, is_long):
    assert is_validation_long({"compute": rest, "validation": validation}) == is_long
