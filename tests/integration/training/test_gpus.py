"""Workers whose model has a copy elsewhere come to the same bits as those that compute where their weights are.

The copies lie on a GPU in earnest. Here they are in the host's memory too.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import nn

from nnlo import Algo
from nnlo.comm.virtual import VirtualWorld
from nnlo.manager.devices import DeviceAssignment
from nnlo.model import Replica
from tests.support.jobs import Batches, Run, cut, labelled, same_bits, train_here
from tests.unit.manager.test_devices import Late
from tests.unit.manager.test_steps import Causal, Given, assert_trained_on_joined_tokens, dicts

MODES: dict[str, dict[str, Any]] = {
    "downpour": {"optimizer": "adam", "lr": 0.01},
    "downpour, pipelined": {"optimizer": "sgd", "lr": 0.05, "pipeline": True},
    "easgd": {"optimizer": None, "mode": "easgd", "sync_every": 3, "elastic_force": 0.3},
    "allreduce": {"optimizer": "sgd", "lr": 0.05, "mode": "allreduce"},
    "dsgd": {"optimizer": "sgd", "lr": 0.05, "mode": "dsgd", "graph": "cycle"},
    "fp16": {"optimizer": "sgd", "lr": 0.05, "amp": "fp16"},
}


class Prompt(Late):
    """A stream that has done all that it was told when something is computed."""

    def mark(self) -> Callable[[], None]:
        super().mark()()
        return lambda: None


class Dropped(nn.Module):
    """With BatchNorm, a counter of its own and dropout."""

    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(8, 12), nn.BatchNorm1d(12), nn.ReLU(), nn.Dropout(0.2), nn.Linear(12, 4))
        self.register_buffer("seen", torch.zeros((), dtype=torch.int64))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        if self.training:
            self.seen += len(x)
        found: torch.Tensor = self.layers(x)
        return found


def trained(options: dict[str, Any], processes: int) -> Run:
    torch.manual_seed(3)
    algo = Algo(**options)
    data, val = (Batches(cut(*labelled(16 * count), [16] * count)) for count in (12, 3))
    size = 1 + 3 * processes
    return train_here(
        VirtualWorld(size), data, algo, Dropped, epochs=2, val=val, num_processes=processes, worker_accuracy=True
    )


@pytest.fixture
def elsewhere(monkeypatch: pytest.MonkeyPatch) -> list[Replica]:
    """Every rank has a GPU that is none; the copies of models on them."""
    made: list[Replica] = []

    def replica_of(module: nn.Module, device: str, *rest: object) -> Replica:
        assert device == "cuda:0"
        made.append(Replica(module, torch.device("cpu")))
        return made[-1]

    monkeypatch.setattr(
        DeviceAssignment, "none", classmethod(lambda cls, ranks: DeviceAssignment(["cuda:0"] * ranks, ""))
    )
    monkeypatch.setattr("nnlo.manager.preflight.replica_of", replica_of)
    monkeypatch.setattr("nnlo.model.gradient.CudaStream", Prompt)
    return made


@pytest.mark.parametrize(("mode", "processes"), [*((name, 1) for name in MODES), ("downpour", 2)])
def test_the_same_bits(mode: str, processes: int, request: pytest.FixtureRequest) -> None:
    here = trained(MODES[mode], processes)
    made = request.getfixturevalue("elsewhere")
    there = trained(MODES[mode], processes)
    assert len(made) == 1 + 3 * processes
    assert same_bits(here.state, there.state)
    for name in ("epochs", "validations", "workers"):
        assert figures(here.history[name]) == figures(there.history[name])


@pytest.mark.usefixtures("elsewhere")
def test_a_model_with_its_own_loss_trains_on_dicts_by_its_tokens() -> None:
    algo = Algo(lr=0.5, mode="allreduce")
    run = train_here(VirtualWorld(3), Given(dicts(4)), algo, Causal, val=Given(dicts(2)))
    assert_trained_on_joined_tokens(run)


def figures(value: Any) -> Any:
    """Without memory and times: parts of a gradient are not reduced early where it comes from a GPU."""
    if isinstance(value, dict):
        return {name: figures(one) for name, one in value.items() if "memory" not in name and "second" not in name}
    return [figures(one) for one in value] if isinstance(value, list) else value
