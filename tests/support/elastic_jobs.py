"""Trainings of a linear model on small integers, for the modes whose workers keep their own weights."""

from __future__ import annotations

from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from nnlo import Algo
from nnlo.comm.virtual import VirtualWorld
from tests.support.jobs import Batch, Batches, Run, cut, train_here

INPUTS = 3


def batches(sizes: list[int]) -> list[Batch]:
    rng = np.random.default_rng(3)
    x = rng.integers(-2, 3, (sum(sizes), INPUTS)).astype("float64")
    return cut(x, rng.integers(-2, 3, (sum(sizes), 1)) * 1.0, sizes)


def linear() -> nn.Module:
    module = nn.Linear(INPUTS, 1, bias=False, dtype=torch.float64)
    with torch.no_grad():
        module.weight.copy_(torch.tensor([[1.0, -0.5, 2.0]]))
    return module


def trained(workers: int, data: list[Batch], epochs: int = 1, **options: Any) -> Run:
    algo = Algo(None, loss="mse", metrics=(), **options)
    return train_here(VirtualWorld(workers + 1), Batches(data), algo, linear, epochs=epochs)


def final(run: Run) -> Tensor:
    return run.state["weight"][0]
