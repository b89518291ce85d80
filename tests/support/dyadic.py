"""A linear model on small integers. No sum is rounded, so several workers equal one process to the last bit."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from torch import nn

from nnlo import Algo
from tests.support.jobs import Batch

LR = 2.0**-5
INPUTS, OUTPUTS = 4, 2


def integers(samples: int) -> Batch:
    rng = np.random.default_rng(3)
    return rng.integers(-3, 4, (samples, INPUTS)).astype("float64"), rng.integers(-2, 3, (samples, OUTPUTS)) * 1.0


def linear() -> nn.Module:
    module = nn.Linear(INPUTS, OUTPUTS, dtype=torch.float64)
    with torch.no_grad():
        for k, parameter in enumerate(module.parameters()):
            parameter.copy_(torch.arange(parameter.numel()).view(parameter.shape).sub(3 + k) / 8)
    return module


def one_process(data: Sequence[Batch]) -> nn.Module:
    module = linear()
    optimizer = torch.optim.SGD(module.parameters(), lr=LR, foreach=False)
    for x, y in data:
        optimizer.zero_grad()
        nn.functional.mse_loss(module(torch.from_numpy(x)), torch.from_numpy(y)).backward()
        optimizer.step()
    return module


def check_dyadic(module: nn.Module) -> None:
    """The weights are far from the end of their mantissas, so nothing was rounded on the way."""
    for value in module.parameters():
        assert torch.equal(value * 2.0**44, (value * 2.0**44).round())


WHOLE, PARTS = {"bucket_mib": 0}, {"bucket_mib": 1e-6}


def allreduce(**options: Any) -> Algo:
    return Algo("sgd", mode="allreduce", loss="mse", lr=LR, fused=False, **options)


def local(**options: Any) -> Algo:
    return Algo(None, mode="local", loss="mse", worker_optimizer_params={"lr": LR}, **options)


SAME = {"whole": allreduce(**WHOLE), "parts": allreduce(**PARTS), "local": local()}
