"""Jobs with a worker on each host and parameter servers beside them, and the same workers with DDP."""

from __future__ import annotations

import statistics
import time
from collections.abc import Iterable
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

import nnlo
from helpers.programs import Loss, TimedLoss, make_optimizer
from nnlo.comm import world_comm

BATCH = 32
SLEEP = 0.1
#: The seconds of a deep model's batch, of which two thirds are in the backward pass.
DEEP_SLEEP = 0.6
#: DDP's buckets for a deep model: a layer each. With its default of 25 MB, the whole model would be one bucket.
DEEP_BUCKET_MB = 4
OUTPUTS = 10
SETTINGS = {"lr": 0.01, "momentum": 0.9}


class Classifier(nn.Sequential):
    """A perceptron that trains by SGD with momentum."""

    @staticmethod
    def make_optimizer(parameters: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
        return torch.optim.SGD(parameters, **SETTINGS)


class Sleep(nn.Module):
    """Stands for the computation of a layer: it sleeps for a third of `seconds`, and for the rest on the way back."""

    def __init__(self, seconds: float) -> None:
        super().__init__()
        self._seconds = seconds

    def forward(self, x: Tensor) -> Tensor:
        time.sleep(self._seconds / 3)
        if x.requires_grad:
            x.register_hook(lambda _: time.sleep(2 * self._seconds / 3))
        return x


def make_classifier(width: int, batches: int, layers: int = 0) -> tuple[nn.Module, TensorDataset, TimedLoss]:
    """A model with one large layer, whose loss sleeps; or a deep one with so many `layers`, each of which sleeps.

    A layer has 4 MB at a width of 1,000.
    """
    torch.manual_seed(0)
    samples = batches * BATCH
    data = TensorDataset(torch.randn(samples, width), torch.randint(OUTPUTS, (samples,)))
    if not layers:
        model = Classifier(nn.Linear(width, width), nn.ReLU(), nn.Linear(width, OUTPUTS))
        return model, data, TimedLoss(F.cross_entropy, SLEEP)
    blocks = (nn.Sequential(nn.Linear(width, width), Sleep(DEEP_SLEEP / layers), nn.Tanh()) for _ in range(layers))
    return Classifier(*blocks), data, TimedLoss(F.cross_entropy)


def train_with_servers(model: nn.Module, data: TensorDataset, batch: int, loss: Loss, **options: Any) -> None:
    """Downpour, with the first `n_servers` ranks as its servers.

    The optimizer is given by name, since servers cannot cut the tensors of an optimizer that a function makes.
    """
    options = {"mode": "downpour", "synchronous": False, **options}
    nnlo.fit(model, DataLoader(data, batch), loss=loss, optimizer="sgd", epochs=1, verbose=False, **SETTINGS, **options)


def train_by_default(model: nn.Module, data: TensorDataset, batch: int, loss: Loss) -> None:
    """`fit` without a mode. Rank 0 is the master, and each worker's part of a batch has `batch` samples."""
    loader = DataLoader(data, batch * (world_comm().size - 1))
    nnlo.fit(model, loader, loss=loss, optimizer=make_optimizer, epochs=1, verbose=False)


def seconds_per_batch(times: Iterable[float]) -> float:
    """The time from one batch of any worker to the next: the slope of the batches' `times`, without the first third.

    Asynchronous workers take different numbers of batches, so no single worker's steps tell the speed. The hosts share
    the machine's clock.
    """
    ordered = sorted(times)
    steady = ordered[len(ordered) // 3 :]
    return 1 / statistics.linear_regression(steady, range(len(steady))).slope
