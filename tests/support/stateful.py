"""Models whose outputs depend on a state that training changes, and that no update carries."""

from __future__ import annotations

import torch
from torch import nn

import nnlo


class InExtraState(nn.Module):
    """Subtracts a slowly running mean, so that each batch changes the score."""

    mean = 0.0

    def get_extra_state(self):
        return {"mean": self.mean}

    def set_extra_state(self, state):
        self.mean = state["mean"]

    def forward(self, x):
        if self.training:
            self.mean = 0.8 * self.mean + 0.2 * x.mean().item()
        return x - self.mean


class InAttribute(nn.Module):
    """Trains like the other layers here, but has nothing in its `state_dict`."""

    mean = 0.0
    forward = InExtraState.forward


class Constant(nn.Module):
    def get_extra_state(self):
        return {"version": 2, "names": ["a", "b"]}

    def set_extra_state(self, state):
        pass

    def forward(self, x):
        return x - 5


class InGrowingBuffer(nn.Module):
    """Keeps the mean of each batch."""

    def __init__(self):
        super().__init__()
        self.register_buffer("means", torch.zeros(1))

    def forward(self, x):
        if self.training:
            self.means = torch.cat([self.means, x.mean()[None]])
        return x - self.means.mean()


class InCreatedBuffer(nn.Module):
    """Registers its running mean in the batch with the number `start`."""

    def __init__(self, start=2):
        super().__init__()
        self.start = start
        self.batches = 0

    def forward(self, x):
        if self.training:
            self.batches += 1
            if self.batches >= self.start:
                self.register_buffer("mean", 0.8 * getattr(self, "mean", 0.0) + 0.2 * x.mean())
        return x - getattr(self, "mean", 0.0)


class InLateConstants(nn.Module):
    """Changes a frozen parameter and a buffer from step `start` on, so that the set-up takes them for constants."""

    def __init__(self, start=5, drift=0.05):
        super().__init__()
        self.start = start
        self.drift = drift
        self.shift = nn.Parameter(torch.zeros(8), requires_grad=False)
        self.register_buffer("scale", torch.ones(10_000))

    def forward(self, x):
        if self.training and nnlo.get_worker_info().step >= self.start:
            self.shift.data.add_(self.drift)
            self.scale.data.mul_(0.99)
        return (x - self.shift) * self.scale[:8]


LAYERS = [InExtraState, InGrowingBuffer, InCreatedBuffer]


def build(layer):
    torch.manual_seed(0)
    return nn.Sequential(layer(), nn.Linear(8, 2))


def make_data():
    x = 5 + torch.randn(192, 8, generator=torch.Generator().manual_seed(0))
    return x, (x.sum(1) > 40).long()


X, Y = make_data()
#: Labels by which the model gets worse as it learns, so that an early epoch is the best.
FLIPPED = 1 - Y


def fit(model, labels=Y, epochs=3, **options):
    if options.get("mode") not in ("gem", "sign"):
        options = {"optimizer": "sgd", "lr": 0.05, **options}
    options = {"batch": 8, "loss": "cross_entropy", "seed": 1, "verbose": False, **options}
    return nnlo.fit(model, (X, Y), (X, labels), epochs=epochs, **options)


def score(model, labels=Y):
    """The validation loss, by plain torch."""
    with torch.no_grad():
        return nn.functional.cross_entropy(model.eval()(X), labels).item()
