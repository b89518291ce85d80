"""A training with all that a window has to get right, beside the plain loop that it has to equal."""

import math
from unittest import mock

import torch
import torch.nn.functional as F
from torch import nn
from torch.optim.lr_scheduler import OneCycleLR
from torch.utils.data import DataLoader, TensorDataset

import nnlo
from nnlo.roles.peers import window

BATCH, STEPS, EPOCHS, DECAY = 6, 12, 2, 0.8


def make_loader(bad_steps):
    """The last batch has one sample for each of two workers, and none for a third."""
    x = torch.randn(BATCH * (STEPS - 1) + 2, 4, generator=torch.Generator().manual_seed(0))
    y = x[:, :1].clone()
    x[[BATCH * step for step in bad_steps]] = math.nan
    return DataLoader(TensorDataset(x, y), BATCH)


def make_model():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 5, bias=False), nn.BatchNorm1d(5, eps=0.1), nn.Tanh(), nn.Linear(5, 1))


def make_scheduler(optimizer):
    return OneCycleLR(optimizer, 0.1, total_steps=EPOCHS * STEPS)


def read_state(model):
    return {name: value.cpu() for name, value in model.state_dict().items() if value.is_floating_point()}


def train_plainly(bad_steps):
    """Returns the state with the moving average, and each applied step's rate and loss."""
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
    scheduler = make_scheduler(optimizer)
    optimizer.step()  # without gradients: the scheduler warns if it is stepped first
    average, steps = None, []
    for _ in range(EPOCHS):
        for x, y in make_loader(bad_steps):
            if x.isfinite().all():
                optimizer.zero_grad()
                loss = F.mse_loss(model(x), y)
                loss.backward()
                optimizer.step()
                steps.append([optimizer.param_groups[0]["lr"], loss.item()])
                weights = nn.utils.parameters_to_vector(model.parameters()).detach()
                average = weights if average is None else average.lerp(weights, 1 - DECAY)
            scheduler.step()
    nn.utils.vector_to_parameters(average, model.parameters())
    return read_state(model), steps


def train(bad_steps, seconds=math.inf, **options):
    """The same by `fit`, with windows of so many seconds."""
    model = make_model()
    settings = {"loss": "mse", "optimizer": "sgd", "lr": 0.1, "momentum": 0.9, "epochs": EPOCHS, "log_every": 1}
    settings |= {"scheduler": make_scheduler, "ema": DECAY, "verbose": False}
    with mock.patch.object(window, "MOST_SECONDS", seconds):
        history = nnlo.fit(model, make_loader(bad_steps), **settings | options)
    return read_state(model), [[step["lr"], step["loss"]] for step in history.get("steps", [])]


class StopAt(nnlo.Callback):
    """Makes each step a window of its own, and stops the training after step `last`, if that is given."""

    def __init__(self, last=None):
        self.last = last

    def on_train_batch_end(self, batch, logs):
        if batch == self.last:
            self.manager.stop("enough", at_once=True)


def check_any_window(bad_steps, **options):
    found = train(bad_steps, **options)
    torch.testing.assert_close(found, train_plainly(bad_steps), rtol=1e-4, atol=1e-5)
    torch.testing.assert_close(train(bad_steps, seconds=0, **options), found, rtol=0, atol=0)
    torch.testing.assert_close(train(bad_steps, callbacks=[StopAt()], **options), found, rtol=0, atol=0)


def check_resume(folder, **options):
    train([4], callbacks=[StopAt(7)], checkpoint=folder, **options)
    resumed = train([4], checkpoint=folder, restore="auto", **options)
    torch.testing.assert_close(resumed, train([4], **options), rtol=0, atol=0)
