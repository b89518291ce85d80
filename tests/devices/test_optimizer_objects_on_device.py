"""`fit` goes on with a script's optimizer and scheduler, also where a move to the device makes new parameters."""

from functools import partial

import pytest
import torch
from torch.utils.data import DataLoader

import nnlo
from nnlo.errors import OptionsError
from tests.support import loops


def train_plainly(model, optimizer, scheduler, loader):
    for batch in loader:
        optimizer.zero_grad()
        loops.classify(model, batch).backward()
        optimizer.step()
    scheduler.step()


@pytest.mark.parametrize(
    "options", [{"split_batches": True}, {"mode": "downpour"}, {"mode": "downpour", "synchronous": True}], ids=str
)
def test_two_fits_between_plain_epochs(options, device):
    def fit(model, optimizer, scheduler, loader):
        objects = {"optimizer": optimizer, "scheduler": scheduler, "step": loops.classify}
        nnlo.fit(model, loader, epochs=1, device=str(device), verbose=False, **objects, **options)

    results = []
    for middle in (fit, train_plainly):
        model = loops.network()
        model[0].bias.requires_grad = False
        groups = [{"params": model[2].parameters(), "lr": 0.02}, {"params": model[0].parameters()}]
        optimizer = torch.optim.AdamW(groups, lr=0.01)
        scheduler = loops.halving(optimizer)
        for train in (train_plainly, middle, middle, train_plainly):
            train(model, optimizer, scheduler, DataLoader(loops.dataset(12), 8))
        states = [optimizer.state[parameter] for parameter in model.parameters()]
        results.append((model.state_dict(), states, scheduler.get_last_lr()))
    torch.testing.assert_close(*results)


def test_the_step_counts_come_back_on_the_host_to_a_model_that_stays_on_the_device(device):
    model = loops.network().to(device)
    optimizer = loops.adamw(model)
    nnlo.fit(model, loops.batches(8, 16), optimizer=optimizer, step=loops.classify, epochs=1, verbose=False)
    places = {(state["step"].device.type, state["exp_avg"].device.type) for state in optimizer.state.values()}
    assert places == {("cpu", device.type)}


class DeviceOnlySteps(torch.optim.SGD):
    """An optimizer whose step has only kernels for a GPU."""

    def step(self, closure=None):
        if any(parameter.is_cpu for group in self.param_groups for parameter in group["params"]):
            raise RuntimeError("this step needs a GPU")
        return super().step(closure)


class DeviceOnlyCreation(torch.optim.SGD):
    """An optimizer that checks the device when it is created."""

    def __init__(self, params, lr, momentum):
        super().__init__(params, lr, momentum)
        if any(parameter.is_cpu for parameter in self.param_groups[0]["params"]):
            raise ValueError("this optimizer needs a GPU")


@pytest.mark.parametrize("kind", [DeviceOnlySteps, DeviceOnlyCreation])
@pytest.mark.parametrize(
    "options", [{"split_batches": True}, {"mode": "downpour"}, {"mode": "downpour", "synchronous": True}], ids=str
)
def test_a_class_that_needs_a_gpu_trains_and_resumes(kind, options, device, tmp_path):
    loader = DataLoader(loops.dataset(12), 8)
    expected = loops.network()
    optimizer = torch.optim.SGD(expected.parameters(), lr=0.1, momentum=0.5)
    scheduler = loops.halving(optimizer)
    objects = {"optimizer": partial(kind, lr=0.1, momentum=0.5), "scheduler": loops.halving, "step": loops.classify}
    saving = {"checkpoint": tmp_path, "restore": "auto", "verbose": False}
    for epochs in (1, 2):
        train_plainly(expected, optimizer, scheduler, loader)
        model = loops.network()
        nnlo.fit(model, loader, epochs=epochs, device=str(device), **saving, **objects, **options)
        torch.testing.assert_close(model.state_dict(), expected.state_dict())


def test_a_class_that_needs_a_gpu_is_refused_on_the_cpu():
    with pytest.raises(OptionsError, match=r"cannot step .*this step needs a GPU"):
        nnlo.fit(loops.network(), loops.dataset(12), optimizer=DeviceOnlySteps, step=loops.classify, device="cpu")
