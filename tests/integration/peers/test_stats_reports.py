"""When the first worker of a collective sends its reports to rank 0."""

from __future__ import annotations

import numpy as np
import pytest
from torch import nn

from nnlo import Algo, Callback
from nnlo.comm.costs import Costs
from nnlo.comm.virtual.transport import VirtualTransport
from nnlo.roles.peers import window
from tests.support.jobs import Rows, labelled, on_one_host, train_here

STEP, STEPS = 0.007, 150


@pytest.fixture(autouse=True)
def fragile(monkeypatch: pytest.MonkeyPatch) -> None:
    """Ranks that survive a loss hold nothing back."""
    monkeypatch.setattr(VirtualTransport, "is_fault_tolerant", False)


def heard() -> tuple[list[float], list[float]]:
    """When rank 0 learns of each update, and its loss, if the second worker takes twice as long as the first."""
    world = on_one_host(3, costs=Costs(compute=lambda peer, samples: peer * STEP / 2))
    times: list[float] = []
    losses: list[float] = []

    class Listening(Callback):
        changes_training = False

        def on_train_batch_end(self, batch: int, logs: dict[str, float]) -> None:
            times.append(world.now())
            losses.append(logs["loss"])

    data, algo = Rows(*labelled(2 * STEPS), 1), Algo("sgd", mode="allreduce", lr=0.1)
    train_here(world, data, algo, lambda: nn.Linear(8, 4), callbacks=[Listening()])
    return times, losses


def test_windows_double_until_they_take_their_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(window, "MOST_SECONDS", 20.5 * STEP)
    gaps = [round(gap / STEP) for gap in np.diff(heard()[0]) if gap > STEP / 2]
    assert gaps[:-1] == [4, 8, 16, 20, 20, 20, 20, 20]  # the end of the run cuts the last short


def test_none_is_lost_or_overwritten_within_a_window(monkeypatch: pytest.MonkeyPatch) -> None:
    _, held = heard()
    monkeypatch.setattr(window, "MOST_SECONDS", 0)
    assert len(held) >= STEPS and held == heard()[1]
