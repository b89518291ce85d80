"""A Lightning module, and a training that records what the module sees."""

import copy

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import nnlo
from tests.support.script_objects import Batches

lightning = pytest.importorskip("pytorch_lightning")


class Net(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.line = nn.Linear(3, 1).double()

    def training_step(self, batch, index):
        loss = (self.line(batch[0]) - batch[1]).square().mean()
        self.log("loss", loss)
        return loss

    validation_step = training_step

    def on_train_epoch_start(self):
        raise AssertionError("nnlo calls no hook")


def fit_recording(read=lambda model: (model.current_epoch, model.global_step), **options):
    """What `read` gives in each training step of this process; the trials come first."""
    seen = []

    def step(model, batch):
        if model.training:
            seen.append(read(model))
        return model.training_step(batch, 0)

    net = Net()
    try:
        nnlo.fit(net, Batches(), Batches(), step=step, optimizer="sgd", **options)
    finally:
        assert vars(net)["_trainer"] is None
    return seen


class Preparing(Net):
    """Each batch hook changes the batch, two of them in place, and the last asks for the stage."""

    def forward(self, x):
        return self.line(x)

    def on_before_batch_transfer(self, batch, dataloader_idx):
        batch[0] -= 3
        return batch

    def transfer_batch_to_device(self, batch, device, dataloader_idx):
        return [batch[0].to(device) / 2, batch[1].to(device)]

    def on_after_batch_transfer(self, batch, dataloader_idx):
        batch[0] = batch[0].tanh() * (1.5 if self.trainer.training else 1.0)
        return batch


def load_pairs():
    generator = torch.Generator().manual_seed(0)
    return DataLoader(TensorDataset(*(torch.randn(24, size, generator=generator).double() for size in (3, 1))), 6)


def prepare(batch, factor=1.0):
    return ((batch[0] - 3) / 2).tanh() * factor, batch[1]


def run_step(model, batch):
    return Net.training_step(model, batch, 0)


def assert_hooks_run_once(**options):
    """`fit` gives a `Preparing` the weights and the score of a plain loop over prepared batches."""
    torch.manual_seed(0)
    loader, net = load_pairs(), Preparing()
    line = copy.deepcopy(net.line)
    optimizer = torch.optim.SGD(line.parameters(), 0.1)
    for x, y in (prepare(batch, 1.5) for _ in range(2) for batch in loader):
        optimizer.zero_grad()
        (line(x) - y).square().mean().backward()
        optimizer.step()
    history = nnlo.fit(
        net, loader, loader, optimizer=lambda model: torch.optim.SGD(model.parameters(), 0.1), epochs=2, **options
    )
    torch.testing.assert_close(net.line.state_dict(), line.state_dict())
    x, y = prepare(loader.dataset.tensors)
    assert history["epochs"][-1]["val_loss"] == pytest.approx((line(x) - y).square().mean().item())
