"""Three ranks with devices share their scoring."""

import pytest

from tests.support.device_jobs import launch_on_devices


@pytest.mark.slow
@pytest.mark.standin
def test_an_evaluation_has_the_scores_of_the_cpu_and_copies_no_weights():
    result = launch_on_devices(3, "-m", "mpi4py", "-m", "tests.support.device_scores")
    assert result.code == 0, result


@pytest.mark.slow
def test_a_shared_validation_has_the_results_of_rank_0_alone(device):
    result = launch_on_devices(3, "-m", "mpi4py", "-m", "tests.support.collective_validation", device.type)
    assert result.code == 0, result
