"""The elastic force that `--scale auto` has chosen follows the number of workers; the user's force does not."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any

import pytest
from torch import nn

from nnlo import Algo
from nnlo.algos.easgd import Easgd
from nnlo.comm.costs import Costs, Fault, FaultKind
from nnlo.comm.virtual import VirtualWorld
from tests.support.jobs import Rows, Run, labelled, train_here


@pytest.fixture
def alphas(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """The fraction of the distance that each step of the master has closed."""
    seen: list[float] = []
    step = Easgd.step

    def record(self: Easgd, *arguments: Any) -> Any:
        seen.append(arguments[-1]["alpha"])
        return step(self, *arguments)

    monkeypatch.setattr(Easgd, "step", record)
    return seen


def learn(world: VirtualWorld, epochs: int, settings: dict[str, Any] | None = None, **options: Any) -> Run:
    data = Rows(*labelled(96), 8)
    algo = Algo(mode="easgd", **settings or {})
    return train_here(world, data, algo, partial(nn.Linear, 8, 4), epochs=epochs, val=data, **options)


def test_the_chosen_force_closes_the_same_fraction_after_each_resume(alphas: list[float], tmp_path: Path) -> None:
    losses = [learn(VirtualWorld(7), 2, checkpoint=tmp_path).last["val_loss"]]
    for epochs, workers in enumerate((1, 2, 8, 6), start=3):
        alphas.clear()
        run = learn(VirtualWorld(workers + 1), epochs, checkpoint=tmp_path, restore=tmp_path)
        assert alphas == pytest.approx([0.35] * 12), workers
        assert run.history["arguments"]["elastic_force"] == pytest.approx(0.35 * workers)
        losses.append(run.last["val_loss"])
    assert losses == sorted(losses, reverse=True)


def test_aggregators_add_up_forces_and_so_get_the_default(alphas: list[float], tmp_path: Path) -> None:
    learn(VirtualWorld(7), 1, checkpoint=tmp_path)
    alphas.clear()
    learn(VirtualWorld(8), 2, restore=tmp_path, num_masters=2)
    assert set(alphas) == {0.9 / 6}


def test_a_given_force_stays(alphas: list[float], tmp_path: Path) -> None:
    learn(VirtualWorld(5), 1, checkpoint=tmp_path)
    alphas.clear()
    run = learn(VirtualWorld(3), 2, {"elastic_force": 0.125}, restore=tmp_path)
    assert set(alphas) == {0.125}
    assert "elastic_force" not in run.history["scale"]["options"]


def test_lost_workers_do_not_strengthen_the_force(alphas: list[float]) -> None:
    faults = [Fault(peer, 2, FaultKind.DIE) for peer in (1, 2, 3)]
    run = learn(VirtualWorld(5, costs=Costs(compute=1e-3), faults=faults), 2, on_worker_loss="continue")
    assert list(run.last["ranks"]) == ["4"]
    assert set(alphas) == {0.35}
