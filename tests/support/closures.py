"""An optimizer that needs a closure, in `nnlo.fit` and in a plain loop."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.nn.utils import parameters_to_vector

import nnlo
from nnlo.comm.virtual import VirtualWorld

X = torch.randn(600, 4, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
Y = X[:, :1].sin() + X[:, 1:2]
WOLFE = partial(torch.optim.LBFGS, line_search_fn="strong_wolfe", max_iter=4)


class Sam(torch.optim.Optimizer):
    """Expects a gradient, moves uphill along it, and has another optimizer step with the gradient there."""

    def __init__(self, params: Any) -> None:
        super().__init__(params, {"lr": 0.1})
        self.base = torch.optim.SGD(self.param_groups, momentum=0.9)
        self.param_groups = self.base.param_groups

    def step(self, closure: Any = None) -> None:
        parameters = self.param_groups[0]["params"]
        before = [parameter.data for parameter in parameters]
        for parameter in parameters:
            parameter.data = parameter.data + 0.05 * parameter.grad
        closure()
        for parameter, data in zip(parameters, before, strict=True):
            parameter.data = data
        self.base.step()


class Shards(nnlo.Data):
    """Of 10, 0, 190 and 400 samples."""

    shards_itself = True

    def generate_data(self) -> Iterator[Any]:
        start, stop = (0, 10, 10, 200, 600)[self.worker :][:2]
        for first in range(start, stop, 150):
            yield X[first:stop][:150], Y[first:stop][:150]


def make_model() -> nn.Module:
    torch.manual_seed(1)
    return nn.Sequential(nn.Linear(4, 3), nn.Tanh(), nn.Linear(3, 1)).double()


def fit(workers: int = 1, data: Any = (X, Y), **options: Any) -> tuple[Tensor, Any]:
    model = make_model()
    several = {"comm": VirtualWorld(workers + 1), "mode": "allreduce"} if workers > 1 else {}
    defaults = {"optimizer": WOLFE, "loss": "mse", "batch": "all", "epochs": 2, "verbose": False, **several}
    history = nnlo.fit(model, data, **{**defaults, **options})
    return parameters_to_vector(model.parameters()), history


def plain_loop(create: Any = WOLFE, batches: Any = (slice(None),)) -> tuple[Tensor, list[float]]:
    """The weights after two epochs, and the loss of each evaluation."""
    model = make_model()
    optimizer = create(model.parameters())
    losses = []

    def closure(rows: slice) -> Tensor:
        optimizer.zero_grad()
        loss = F.mse_loss(model(X[rows]), Y[rows])
        loss.backward()
        losses.append(loss.item())
        return loss

    for rows in 2 * batches:
        if isinstance(optimizer, Sam):
            closure(rows)
        optimizer.step(partial(closure, rows))
    return parameters_to_vector(model.parameters()), losses


def assert_same(actual: Tensor, expected: Tensor) -> None:
    torch.testing.assert_close(actual, expected, rtol=0, atol=1e-10)
