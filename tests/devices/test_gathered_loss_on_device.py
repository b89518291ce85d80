"""A loss that gets the global batch trains on a device as in plain torch."""

import copy

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader

import nnlo
from nnlo.comm.virtual import VirtualWorld
from tests.support.batch_losses import Centred, assert_same_model, build, dice, fit, train_plainly
from tests.support.token_losses import LOSSES, Tagging


@pytest.mark.parametrize("layer", [nn.Identity, Centred])
def test_the_result_is_that_of_plain_torch(layer, device):
    model, plain = build(layer), build(layer)
    fit(VirtualWorld(4), model, loss=dice, device=device.type)
    train_plainly(plain, dice)
    assert_same_model(model.cpu(), plain)


def test_micro_batches_give_the_result_of_plain_torch(device):
    model, plain = build(nn.Identity), build(nn.Identity)
    fit(VirtualWorld(3), model, loss=dice, device=device.type, micro_batch=2)
    train_plainly(plain, dice)
    assert_same_model(model.cpu(), plain)


def test_parts_of_unequal_length_give_the_result_of_plain_torch(device):
    loss, _ = LOSSES["flat"]
    task = Tagging()
    task.model.float()
    weights, _ = task.fit(VirtualWorld(4), loss=loss, device=device.type)
    torch.testing.assert_close(weights.cpu(), task.train_plainly(loss)[0])


#: Ways to ignore the class 0 in place.
CHANGES = {
    "directly": lambda y: y.masked_fill_(y == 0, -100),
    "through a view": lambda y: y[:, None].masked_fill_(y[:, None] == 0, -100),
    "through data": lambda y: y.data.masked_fill_(y == 0, -100),
}


class Ignoring(nn.Linear):
    """Has a loss of its own, and changes the labels that it gets."""

    def forward(self, x, labels):
        CHANGES[self.change](labels)
        logits = super().forward(x)
        return {"loss": F.cross_entropy(logits, labels), "logits": logits}


def gathering_step(model, batch):
    return F.cross_entropy(*nnlo.gather((model(**batch)["logits"], batch["labels"])))


@pytest.mark.parametrize("step", [gathering_step, None], ids=["gathered", "counted"])
@pytest.mark.parametrize("change", CHANGES)
def test_labels_are_read_as_the_step_has_left_them(change, step, device):
    torch.manual_seed(0)
    loader = DataLoader([{"x": torch.randn(4), "labels": label} for label in [1, 0, 0, 2, 1, 2, 1, 0] * 2], 8)
    model = Ignoring(4, 3)
    model.change = change
    plain = copy.deepcopy(model)
    options = {"optimizer": "sgd", "lr": 0.5, "split_batches": True, "epochs": 1, "verbose": False}
    nnlo.fit(model, loader, step=step, device=device.type, comm=VirtualWorld(3), **options)
    optimizer = torch.optim.SGD(plain.parameters(), 0.5)
    for batch in loader:
        optimizer.zero_grad()
        plain(**batch)["loss"].backward()
        optimizer.step()
    torch.testing.assert_close(model.cpu().state_dict(), plain.state_dict())
