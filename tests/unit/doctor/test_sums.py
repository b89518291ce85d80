"""The doctor advises MPI's own sum only where it is clearly faster."""

import pytest

from nnlo.doctor.network import judge_sums
from nnlo.doctor.verdict import OK, WARN


@pytest.mark.parametrize(("native", "status"), [(1.4, OK), (0.55, OK), (0.3, WARN)])
def test_the_advice(native, status):
    verdict = judge_sums(6, 6 << 20, 0.6, native)
    assert verdict.status == status
    assert ("--collective-backend mpi-native" in (verdict.fix or "")) == (status == WARN)
