"""Parameters that take no part in the computation stay as they are, as with torch's own optimizers."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import Tensor, nn

from nnlo import Algo, MPIManager
from nnlo.comm.virtual import VirtualWorld
from tests.support.jobs import Built, Rows, labelled


class TwoHeads(nn.Module):
    """Of which one is used."""

    def __init__(self) -> None:
        super().__init__()
        self.body, self.used, self.idle = nn.Linear(8, 6), nn.Linear(6, 4), nn.Linear(6, 4)

    def forward(self, x: Tensor) -> Tensor:
        head: Tensor = self.used(torch.relu(self.body(x)))
        return head


def two_heads() -> nn.Module:
    torch.manual_seed(3)
    return TwoHeads()


class Grouped(Built):
    def param_groups(self, model: nn.Module) -> list[dict[str, Any]]:
        return [{"params": [one for name, one in model.named_parameters() if "bias" in name], "weight_decay": 0.5}]


class Halted(Built):
    def param_groups(self, model: nn.Module) -> list[dict[str, Any]]:
        return [{"params": [one for name, one in model.named_parameters() if "bias" in name], "lr": 0.0}]


def unchanged(algo: Algo, builder: type[Built]) -> set[str]:
    """Trains with two workers; the names of the parameters that are still the same bits."""
    data, before = Rows(*labelled(64), 8), two_heads().state_dict()
    manager = MPIManager(VirtualWorld(3), data, algo, builder(two_heads), 2, ["all"], None, output=None)
    manager.train()
    assert manager.model is not None
    return {key for key, value in manager.model.state_dict().items() if torch.equal(value, before[key])}


def workers_have(name: str, mode: str, **settings: float) -> Algo:
    return Algo(None, mode=mode, sync_every=2, worker_optimizer=name, worker_optimizer_params=settings)


@pytest.mark.sampled(7)
@pytest.mark.parametrize("mode", ["downpour", "allreduce", "easgd", "local"])
@pytest.mark.parametrize("builder", [Built, Grouped])
@pytest.mark.parametrize("name", ["sgd", "adam", "adamw", "rmsprop"])
def test_an_idle_output_head_does_not_decay(name: str, builder: type[Built], mode: str) -> None:
    made = workers_have if mode in ("easgd", "local") else Algo
    assert unchanged(made(name, mode=mode, lr=0.01, weight_decay=0.1), builder) == {"idle.weight", "idle.bias"}


@pytest.mark.parametrize("mode", ["easgd", "local"])
def test_the_workers_own_optimizer_heeds_parameter_groups(mode: str) -> None:
    halted = {"body.bias", "used.bias", "idle.weight", "idle.bias"}
    assert unchanged(workers_have("adamw", mode, lr=0.01), Halted) == halted
