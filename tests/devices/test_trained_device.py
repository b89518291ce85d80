"""Each rank evaluates and predicts on the device on which it has trained."""

import pytest

from tests.support.device_jobs import launch_on_devices


@pytest.mark.slow
@pytest.mark.standin
def test_three_ranks_keep_their_devices():
    result = launch_on_devices(3, "-m", "mpi4py", "-m", "tests.support.trained_devices")
    assert result.code == 0, result
