"""The GPU that a rank takes before its model is built is the one that the set-up of the training assigns to it."""

from unittest.mock import patch

import pytest
import torch

from nnlo.manager import devices, session
from nnlo.model.spec import ModelSpec
from nnlo.resolve.early_device import take_device_early
from nnlo.resolve.training import ResolvedConfig, build_manager, training_options
from tests.mpi.bodies import bodies_test

test = bodies_test(ranks=(3,))

CASES = {
    "default": {},
    "split": {"split_batches": True},
    "split_with_master": {"split_batches": True, "master_trains": False},
    "servers": {"n_servers": 2},
    "team": {"n_processes": 2},
    "limited": {"max_gpus": 1},
    "hogwild": {"hogwild": True},
}


def make_source():
    data = torch.ones(12, 3), torch.ones(12, 1)
    return ModelSpec("net", "net", lambda: torch.nn.Linear(3, 1), get_datasets=lambda: (data, data))


@pytest.mark.sampled(2)
@pytest.mark.parametrize("case", list(CASES))
def body_the_early_device_is_that_of_the_set_up(comm, case):
    """The host seems to have four GPUs. The training notes the one that it is assigned, and goes on on the CPU."""
    options = {"loss": "mse", "epochs": 1, "batch": 6, **CASES[case]}
    resolved = ResolvedConfig.of(training_options(), options, make_source())
    manager = build_manager(training_options(), options, comm, resolved, output=None, verbose=False)
    assigned = set()

    async def note_device(world, transport, *arguments, **keywords):
        assignment = await devices.take_devices(world, transport, *arguments, **keywords)
        assigned.add(assignment.devices[transport.rank])
        return devices.DeviceAssignment(["cpu"] * transport.size, "")

    with (
        patch.object(devices.VisibleDevices, "own", lambda: devices.VisibleDevices("host", "", 4)),
        patch.object(devices, "device_identity", str),
        patch.object(devices, "device_name", str),
        patch.object(devices, "use_device") as use_device,
        patch.object(session, "take_devices", note_device),
    ):
        early = take_device_early(comm, resolved.layers)
        taken = {call.args[0] for call in use_device.call_args_list}
        manager.train()
    assert assigned == {early}
    assert taken == (set() if case == "hogwild" else {early})
