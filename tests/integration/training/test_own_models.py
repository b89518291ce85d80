"""Models as people write them are trained as a plain torch loop trains them."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Self

import pytest
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from nnlo import Algo, MPIManager
from nnlo.comm.virtual import VirtualWorld
from tests.support.jobs import Batches, Built, cut, labelled, same_bits

BATCHES = cut(*labelled(48), [8] * 6)
EPOCHS = 2


class Frozen(nn.Module):
    """Its normalisation stays in eval mode, which `train` sees to."""

    def __init__(self) -> None:
        super().__init__()
        self.first, self.norm, self.last = nn.Linear(8, 6), nn.BatchNorm1d(6), nn.Linear(6, 4)

    def train(self, mode: bool = True) -> Self:
        super().train(mode)
        self.norm.eval()
        return self

    def forward(self, x: Tensor) -> Tensor:
        output: Tensor = self.last(torch.relu(self.norm(self.first(x))))
        return output


class Helped(nn.Module):
    """Has a second head while it is trained, as Inception does."""

    def __init__(self) -> None:
        super().__init__()
        self.body, self.head, self.helper = nn.Linear(8, 6), nn.Linear(6, 4), nn.Linear(6, 4)

    def forward(self, x: Tensor) -> Tensor:
        inner = torch.relu(self.body(x))
        output: Tensor = self.head(inner)
        return output + self.helper(inner) if self.training else output


def made(kind: type[nn.Module]) -> nn.Module:
    torch.manual_seed(5)
    return kind()


def plain_loop(module: nn.Module) -> dict[str, Any]:
    optimizer = torch.optim.SGD(module.parameters(), lr=0.125, weight_decay=0.25, foreach=False)
    module.train()
    for x, y in BATCHES * EPOCHS:
        optimizer.zero_grad()
        cross_entropy(module(torch.from_numpy(x)), torch.from_numpy(y)).backward()
        optimizer.step()
    return module.state_dict()


def trained(make: Callable[[], nn.Module], world: VirtualWorld | None = None, **options: Any) -> MPIManager:
    algo = Algo("sgd", lr=0.125, weight_decay=0.25, fused=False, **options)
    given = (Built(make), EPOCHS, [], ["all"])
    manager = MPIManager(world, Batches(BATCHES), algo, *given, val_data=Batches(BATCHES), output=None)
    manager.train()
    return manager


@pytest.mark.parametrize("kind", [Frozen, Helped])
def test_what_differs_in_training_mode(kind: type[nn.Module]) -> None:
    manager = trained(lambda: made(kind))
    assert manager.model is not None
    assert same_bits(manager.model.state_dict(), plain_loop(made(kind)))


@pytest.mark.parametrize("options", [{}, {"sync_every": 2}, {"mode": "allreduce"}])
def test_a_builder_may_return_what_it_was_given(options: dict[str, Any]) -> None:
    given = made(Helped)
    fresh, same = (trained(make, VirtualWorld(3), **options) for make in (lambda: made(Helped), lambda: given))
    assert fresh.model is not None and same.model is not None
    assert same_bits(fresh.model.state_dict(), same.model.state_dict())
    assert [entry["val_loss"] for entry in fresh.history["epochs"]] == [
        entry["val_loss"] for entry in same.history["epochs"]
    ]


def test_a_given_module_is_the_one_that_is_trained() -> None:
    """Also after an evaluation, and in a second training."""
    given = made(Helped)
    manager = MPIManager(
        None,
        Batches(BATCHES),
        Algo("sgd"),
        Built(lambda: given),
        1,
        [],
        ["all"],
        val_data=Batches(BATCHES),
        output=None,
    )
    manager.evaluate()
    for _ in range(2):
        manager.train()
        assert manager.model is given


class Keeping(Helped):
    """Keeps an activation, so it cannot be copied once it has run; its helper is idle."""

    def forward(self, x: Tensor) -> Tensor:
        self.inner = torch.relu(self.body(x))
        output: Tensor = self.head(self.inner)
        return output


def test_modules_that_cannot_be_copied_are_trained() -> None:
    given = made(Keeping)
    assert trained(lambda: given).model is given
