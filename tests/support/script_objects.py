"""A script with its own optimizer, scheduler and batches, for `fit` and for a plain loop."""

import torch
from torch import nn
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader, TensorDataset

import nnlo
from tests.support.wrappers import LatePhase, Phases

SCHEDULERS = {
    "step": lambda optimizer: lr_scheduler.StepLR(optimizer, 1, 0.5),
    "from zero": lambda optimizer: lr_scheduler.LambdaLR(optimizer, lambda epoch: max(0, epoch - 1) / 4),
    "one cycle": lambda optimizer: lr_scheduler.OneCycleLR(optimizer, 0.1, total_steps=20),
    "sequential": lambda optimizer: lr_scheduler.SequentialLR(
        optimizer, [lr_scheduler.LinearLR(optimizer), lr_scheduler.ExponentialLR(optimizer, 0.5)], [2]
    ),
    "nested": Phases,
    "nested late": LatePhase,
    "inner": lambda optimizer: lr_scheduler.StepLR(optimizer.inner, 1, 0.5),
}


class Batches:
    """Three batches, from an object that is its own iterator."""

    x = torch.linspace(-9, 9, 66).double().view(22, 3).sin()

    def __iter__(self):
        self.rest = iter(self.x.split(8))
        return self

    def __next__(self):
        x = next(self.rest)
        return x, x[:, :1].square()


class Script:
    """Has trained for one epoch, so that all objects have a state."""

    def __init__(self, scheduler="step", kind=torch.optim.Adam, interval="epoch"):
        torch.manual_seed(0)
        self.model = nn.Linear(3, 1).double()
        self.optimizer = kind([{"params": [self.model.bias], "lr": 0.03}, {"params": [self.model.weight]}], lr=0.1)
        self.scheduler = SCHEDULERS[scheduler](self.optimizer)
        self.interval = interval
        self.loop(1)

    def loop(self, epochs):
        for _ in range(epochs):
            for x, y in Batches():
                self.optimizer.zero_grad()
                nn.functional.mse_loss(self.model(x), y).backward()
                self.optimizer.step()
                if self.interval == "step":
                    self.scheduler.step()
            if self.interval == "epoch":
                self.scheduler.step()
        return self

    def fit(self, epochs, **options):
        objects = {"optimizer": self.optimizer, "scheduler": self.scheduler, "scheduler_interval": self.interval}
        nnlo.fit(self.model, Batches(), Batches(), epochs=epochs, **{"loss": "mse"} | objects | options)
        return self

    def state(self):
        rates = [group["lr"] for group in self.optimizer.param_groups]
        state = getattr(self.optimizer, "inner", self.optimizer).state_dict()["state"]
        return self.model.state_dict(), state, rates, self.scheduler.last_epoch


def train_wrapped(run, kind, epochs, seed=0):
    """The weights after a custom loop with a wrapper of this `kind`, whose inner optimizer gets a falling rate."""
    torch.manual_seed(seed)
    model = nn.Linear(3, 1).double()
    loader = DataLoader(TensorDataset(Batches.x[:18], Batches.x[:18, :1].square()), 6)
    model, optimizer, loader = run.prepare(model, kind(model.parameters(), 0.1), loader)
    for _ in run.epochs(epochs):
        for x, y in loader:
            optimizer.zero_grad()
            run.backward(nn.functional.mse_loss(model(x), y))
            optimizer.step()
        optimizer.inner.param_groups[0]["lr"] *= 0.5
    return model.state_dict()
