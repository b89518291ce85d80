"""The GPUs of ranks that have trained before."""

import pytest

from nnlo.manager.devices import VisibleDevices, choose_devices
from nnlo.training.config.devices import DeviceArguments


def name_devices(numbers):
    return ["cpu" if number == "-" else f"cuda:{number}" for number in numbers]


@pytest.mark.parametrize(
    ("options", "trained", "expected"),
    [
        ({}, "201", "201"),
        ({}, "---", "012"),
        ({}, "1-0", "120"),
        ({"device": "cuda"}, "201", "201"),
        ({"device": "cuda:1"}, "201", "111"),
        ({"device": "cpu"}, "201", "---"),
        ({"max_gpus": 2}, "201", "001"),
    ],
)
def test_a_rank_keeps_its_gpu_if_the_options_allow_it(options, trained, expected):
    visible = [VisibleDevices("host", "", 4)] * 3
    devices = choose_devices(DeviceArguments(**options), visible, range(3), trained=name_devices(trained))
    assert devices == name_devices(expected)
