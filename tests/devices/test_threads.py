"""At the thread level "funneled", only the main thread calls MPI, although a device has a thread for backward."""

import pytest
import torch

from tests.support.device_jobs import launch_on_devices

CALL_IN_HOOK = """
import torch
from tests.support.standin import DEVICE
from mpi4py import MPI

x = torch.ones(1, device=DEVICE, requires_grad=True)
x.register_hook(lambda _: MPI.COMM_WORLD.Barrier())
x.sin().backward()
"""


@pytest.mark.slow
@pytest.mark.standin
def test_the_stand_in_notices_a_call_in_the_thread_of_the_device():
    result = launch_on_devices(1, "-c", CALL_IN_HOOK)
    assert result.code != 0, result
    assert "a thread other than the main one calls MPI: Comm.Barrier" in result.stderr, result


@pytest.mark.slow
def test_derivatives_through_gathers_and_batch_norm_stay_on_the_main_thread(device):
    if device.type != "standin" and torch.accelerator.device_count() < 3:
        pytest.skip("needs three devices")
    result = launch_on_devices(3, "-m", "tests.support.device_threads", device.type)
    assert result.code == 0, result
