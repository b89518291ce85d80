"""A job with a worker and a parameter server on each host, and the same workers with DDP."""

from __future__ import annotations

import statistics
from collections.abc import Iterable
from typing import Any

import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import nnlo
from helpers.programs import Loss, TimedLoss
from nnlo.comm import world_comm

BATCH = 32
SLEEP = 0.1
OUTPUTS = 10
SETTINGS = {"lr": 0.01, "momentum": 0.9}


class Classifier(nn.Sequential):
    """A perceptron that has 4 MB at a width of 1,000, and trains by SGD with momentum."""

    def __init__(self, width: int) -> None:
        super().__init__(nn.Linear(width, width), nn.ReLU(), nn.Linear(width, OUTPUTS))

    @staticmethod
    def make_optimizer(parameters: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
        return torch.optim.SGD(parameters, **SETTINGS)


def make_classifier(width: int, batches: int) -> tuple[nn.Module, TensorDataset, TimedLoss]:
    torch.manual_seed(0)
    samples = batches * BATCH
    data = TensorDataset(torch.randn(samples, width), torch.randint(OUTPUTS, (samples,)))
    return Classifier(width), data, TimedLoss(F.cross_entropy, SLEEP)


def train_with_servers(model: nn.Module, data: TensorDataset, batch: int, loss: Loss, **options: Any) -> None:
    """Downpour, with the first half of the ranks as its servers.

    The optimizer is given by name, since servers cannot cut the tensors of an optimizer that a function makes.
    """
    options = {"mode": "downpour", "n_servers": world_comm().size // 2, "synchronous": False, **options}
    nnlo.fit(model, DataLoader(data, batch), loss=loss, optimizer="sgd", epochs=1, verbose=False, **SETTINGS, **options)


def seconds_per_batch(times: Iterable[float]) -> float:
    """The time from one batch of any worker to the next: the slope of the batches' `times`, without the first third.

    Asynchronous workers take different numbers of batches, so no single worker's steps tell the speed. The hosts share
    the machine's clock.
    """
    ordered = sorted(times)
    steady = ordered[len(ordered) // 3 :]
    return 1 / statistics.linear_regression(steady, range(len(steady))).slope
