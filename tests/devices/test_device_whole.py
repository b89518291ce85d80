"""On a device, resting workers follow a manual step whose batches are computed whole."""

import torch

import nnlo
from nnlo.comm.costs import Costs, Fault, FaultKind
from nnlo.comm.virtual import VirtualWorld
from tests.support.sequence_streams import Recurrent, load_ready, step_manually


def test_a_resting_worker_takes_over_the_optimizer(device):
    def fit(world):
        model = Recurrent()
        options = {"optimizer": lambda module: torch.optim.Adam(module.parameters(), 0.01), "step": step_manually}
        options |= {"epochs": 2, "split_batches": True, "device": str(device), "verbose": False}
        history = nnlo.fit(model, load_ready(9), comm=world, **options)
        return {name: value.cpu() for name, value in model.state_dict().items()}, history

    found, history = fit(VirtualWorld(4, costs=Costs(compute=1e-3, notice=0.02), faults=[Fault(1, 2, FaultKind.DIE)]))
    assert len(history["lost"]) == 1
    torch.testing.assert_close(found, fit(VirtualWorld(2))[0])
