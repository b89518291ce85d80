"""A step that calls its optimizers itself, in `nnlo.fit` and in a plain loop."""

from __future__ import annotations

from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.nn.utils import parameters_to_vector
from torch.utils.data import DataLoader, TensorDataset

import nnlo
from nnlo.comm.virtual import VirtualWorld

#: Five batches of 8 and one of 4: with 4 workers, two have no batch in the second round.
X = torch.randn(44, 3, dtype=torch.float64, generator=torch.Generator().manual_seed(0))


def make_model() -> nn.ModuleList:
    torch.manual_seed(1)
    return nn.ModuleList([nn.Linear(3, 3), nn.Sequential(nn.Linear(3, 4), nn.Tanh(), nn.Linear(4, 1))]).double()


def get_optimizers(model: Any) -> list[torch.optim.Optimizer]:
    return [torch.optim.Adam(model[0].parameters(), 0.02), torch.optim.SGD(model[1].parameters(), 0.1, momentum=0.5)]


def step(model: Any, batch: Any, optimizers: Any) -> dict[str, Tensor]:
    """Two steps of a critic whose weights are clamped, then one of a generator through the frozen critic."""
    (x,) = batch
    generator, critic = model
    critic.requires_grad_(True)
    for _ in range(2):
        optimizers[1].zero_grad()
        d_loss = F.softplus(-critic(x)).mean() + F.softplus(critic(generator(x).detach())).mean()
        d_loss.backward()
        optimizers[1].step()
        for parameter in critic.parameters():
            parameter.data = parameter.data.clamp(-0.5, 0.5)
    critic.requires_grad_(False)
    g_loss = F.softplus(-critic(generator(x))).mean()
    g_loss.backward()
    optimizers[0].step()
    optimizers[0].zero_grad()
    return {"d_loss": d_loss, "g_loss": g_loss}


def fit(workers: int = 1, x: Tensor = X, model: Any = None, **options: Any) -> tuple[Tensor, Any]:
    model = model or make_model()
    comm = VirtualWorld(workers + 1) if workers > 1 else None
    defaults = {"step": step, "optimizer": get_optimizers, "epochs": 2, "comm": comm, "verbose": False}
    history = nnlo.fit(model, DataLoader(TensorDataset(x), 8), **{**defaults, **options})
    return parameters_to_vector(model.parameters()), history


def plain_loop(batch: int, x: Tensor = X, create: Any = get_optimizers, decay: float = 1.0) -> Tensor:
    model = make_model()
    optimizers = create(model)
    for _ in range(2):
        for rows in x.split(batch):
            if rows.isfinite().all():
                step(model, [rows], optimizers)
        for optimizer in optimizers:
            optimizer.param_groups[0]["lr"] *= decay
    return parameters_to_vector(model.parameters())


def assert_same(actual: Tensor, expected: Tensor) -> None:
    torch.testing.assert_close(actual, expected, rtol=0, atol=1e-12)


def step_by_data(model: Any, batch: Any, optimizers: Any) -> None:
    model[0](batch[0]).mean().backward()
    if torch.equal(batch[0], X[8:16]):
        optimizers[0].step()
