"""Each rank evaluates and predicts on the device on which it has trained, and then has its earlier device again."""

import pytest

from tests.support.device_jobs import launch_on_devices


@pytest.mark.slow
@pytest.mark.standin
def test_three_ranks_keep_their_devices(monkeypatch):
    monkeypatch.setenv("STANDIN_DEVICES", "3")
    result = launch_on_devices(3, "-m", "mpi4py", "-m", "tests.support.trained_devices")
    assert result.code == 0, result


@pytest.mark.slow
@pytest.mark.standin
def test_a_call_with_a_model_on_a_device_keeps_the_current_device(monkeypatch):
    monkeypatch.setenv("STANDIN_DEVICES", "2")
    result = launch_on_devices(2, "-m", "mpi4py", "-m", "tests.support.current_devices")
    assert result.code == 0, result
