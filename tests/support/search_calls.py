"""Shared by the tests of `nnlo.search`: a problem on which wide models overfit, and checks of a result."""

from __future__ import annotations

import time

import pytest
import torch
from torch import nn

_GENERATOR = torch.Generator().manual_seed(0)
_X = torch.randn(160, 8, generator=_GENERATOR)
_Y = (_X[:, 0] + torch.randn(160, generator=_GENERATOR) > 0).long()
TRAIN = (_X[:60], _Y[:60])
VAL = (_X[60:], _Y[60:])
OVERFITTING = {"lr": 0.03, "batch": 20, "epochs": 9}


def build(width=32):
    return nn.Sequential(nn.Linear(8, width), nn.ReLU(), nn.Linear(width, 2))


class Faulty(nn.Linear):
    """From its third batch on, it is "slow", "hangs" or "raises"."""

    def __init__(self, fault):
        super().__init__(8, 2)
        self.fault = fault
        self.batches = []

    def forward(self, x):
        if self.training:
            self.batches.append(len(x))
        if self.training and len(self.batches) > 2:
            assert self.fault != "raises", "on purpose"
            time.sleep({"slow": 0.8, "hangs": 1000}.get(self.fault, 0))
        return super().forward(x)


def check_best_model(result, data=VAL):
    """The model gives the value that it was ranked with."""
    loss = nn.functional.cross_entropy(result.best_model(data[0]), data[1])
    assert loss.item() == pytest.approx(result.best_value, rel=1e-5)


def column(result, name):
    return [trial[name] for trial in result.trials]
