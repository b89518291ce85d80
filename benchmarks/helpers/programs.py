"""One epoch with fused AdamW on all ranks: by plain torch, by DDP, by `fit` and by a custom loop."""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

import nnlo
from helpers.transformer import LR
from nnlo.comm import world_comm

UNTIMED_STEPS = 2
"""AdamW creates its state in the first step, and DDP rebuilds its buckets in the second."""

Loss = Callable[[Tensor, Tensor], Tensor]


class TimedLoss:
    """A loss that notes the time of each training step, and makes the step longer by `sleep` seconds."""

    def __init__(self, loss: Loss, sleep: float = 0.0) -> None:
        self._loss = loss
        self._sleep = sleep
        self.times: list[float] = []

    def __call__(self, output: Tensor, labels: Tensor) -> Tensor:
        if output.requires_grad:
            self.times.append(time.perf_counter())
            if self._sleep:  # even a sleep of no time gives up the core
                time.sleep(self._sleep)
        return self._loss(output, labels)

    def median_seconds(self, steps: int, period: int = 1) -> float:
        """The time of a step: the median over all runs of `period` consecutive steps among the last `steps`."""
        times = self.times[-steps - 1 :]
        return statistics.median(end - start for start, end in zip(times, times[period:], strict=False)) / period


def make_optimizer(model: nn.Module) -> torch.optim.Optimizer:
    """AdamW, unless the model has a `make_optimizer` for its parameters."""
    if own := getattr(getattr(model, "module", model), "make_optimizer", None):
        return own(model.parameters())
    return torch.optim.AdamW(model.parameters(), LR, fused=True)


def train_alone(model: nn.Module, data: TensorDataset, batch: int, loss: Loss) -> None:
    comm = world_comm()
    optimizer = make_optimizer(model)
    for x, y in DataLoader(data, batch, sampler=range(comm.rank, len(data), comm.size)):
        optimizer.zero_grad()
        loss(model(x), y).backward()
        optimizer.step()


def train_by_ddp(
    model: nn.Module, data: TensorDataset, batch: int, loss: Loss, hook: Any = None, **options: Any
) -> None:
    wrapped = nn.parallel.DistributedDataParallel(model, **options)
    if hook:
        wrapped.register_comm_hook(None, hook)
    train_alone(wrapped, data, batch, loss)


def train_by_fit(model: nn.Module, data: TensorDataset, batch: int, loss: Loss, **options: Any) -> None:
    options = {"mode": "allreduce", "master_trains": True, "epochs": 1, "verbose": False} | options
    nnlo.fit(model, DataLoader(data, batch), loss=loss, optimizer=make_optimizer, **options)


def train_by_loop(model: nn.Module, data: TensorDataset, batch: int, loss: Loss, **options: Any) -> None:
    with nnlo.init(verbose=False, **options) as run:
        model, optimizer, loader = run.prepare(model, make_optimizer(model), DataLoader(data, batch))
        for _ in run.epochs(1):
            for x, y in loader:
                optimizer.zero_grad()
                run.backward(loss(model(x), y))
                optimizer.step()
