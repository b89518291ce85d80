"""Workers on a device train as on the CPU, and only their exchanges cross to the host."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import nn

from nnlo import Algo
from nnlo.comm.virtual import VirtualWorld
from tests.support.jobs import Batches, Run, cut, labelled, train_here

BATCH = 8
#: The options of `Algo` and of the manager, and the number of ranks.
SETUPS: dict[str, tuple[dict[str, Any], dict[str, Any], int]] = {
    "downpour": ({"optimizer": "adam", "lr": 0.01}, {}, 3),
    "synchronous": ({"synchronous": True}, {}, 3),
    "sync-every": ({"sync_every": 3, "local_lr": 0.01}, {}, 3),
    "pipeline": ({"pipeline": True}, {}, 3),
    "gem": ({"optimizer": None, "mode": "gem"}, {}, 3),
    "easgd": ({"optimizer": None, "mode": "easgd", "sync_every": 3, "elastic_force": 0.3}, {}, 3),
    "servers": ({}, {"num_servers": 2}, 4),
    "teams": ({}, {"num_processes": 2}, 5),
    "allreduce": ({"mode": "allreduce"}, {}, 3),
}


def normalised() -> nn.Module:
    """With buffers of both kinds, and parameters that cannot be aligned in the flat vector."""
    return nn.Sequential(nn.Linear(8, 13, bias=False), nn.BatchNorm1d(13), nn.Tanh(), nn.Linear(13, 4))


def batches(count: int) -> Batches:
    return Batches(cut(*labelled(BATCH * count), [BATCH] * count))


def train_on(
    device: object, world: Any, algo: dict[str, Any], make: Callable[[], nn.Module], count: int = 6, **options: Any
) -> Run:
    algo = algo if "optimizer" in algo else {"optimizer": "sgd", "lr": 0.05, **algo}
    run = train_here(world, options.pop("data", batches(count)), Algo(**algo), make, device=str(device), **options)
    assert run.history["devices"][-1] == str(device)
    return run


def assert_same_result(there: Run, here: Run) -> None:
    torch.testing.assert_close(there.state, here.state, rtol=1e-4, atol=1e-5)
    assert there.losses == pytest.approx(here.losses, rel=1e-4)


@pytest.mark.parametrize("setup", SETUPS)
def test_the_result_is_that_of_the_cpu(setup: str, device: torch.device) -> None:
    algo, options, ranks = SETUPS[setup]
    there, here = (
        train_on(
            place, VirtualWorld(ranks), algo, normalised, epochs=2, val=batches(1), worker_accuracy=True, **options
        )
        for place in (device, "cpu")
    )
    assert_same_result(there, here)
    for peer, figures in here.history["workers"].items():
        assert there.history["workers"][peer] == pytest.approx(figures, rel=1e-4)
