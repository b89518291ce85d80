"""Workers that apply their updates to shared centre weights themselves; here one after another, on the virtual clock.

Sample n takes 1 off weight n whenever it is trained on, so that the weights tell which updates they hold.
"""

from __future__ import annotations

import itertools
from typing import Any

import numpy as np
import pytest
from torch import nn

from nnlo import Algo, Callback
from nnlo.comm.costs import Costs, Fault, FaultKind, Host
from nnlo.comm.virtual import VirtualWorld
from nnlo.optim import Schedule
from nnlo.roles import shared_store
from nnlo.roles.server import shm_master
from tests.support.counting import OneHot
from tests.support.jobs import Rows, Run, labelled, on_one_host, same_bits, train_here

SAMPLES, BATCH, EPOCHS = 96, 8, 3
JITTER = Costs(compute=1e-3, jitter=0.5, notice=0.01)


class Normalized(nn.Sequential):
    def __init__(self) -> None:
        super().__init__(nn.Linear(8, 6), nn.BatchNorm1d(6), nn.Linear(6, 4))


class Sums(Callback):
    """At each validation, the sum of the weights that it sees."""

    def __init__(self) -> None:
        self.seen: list[float] = []

    def on_test_begin(self, logs: dict[str, Any]) -> None:
        self.seen.append(float(self.manager.model.w.detach().sum()))


def once(workers: int, costs: Costs = JITTER, faults: Any = (), seed: int = 0, **options: Any) -> Run:
    x = np.arange(SAMPLES, dtype="float64")[:, None]
    data = Rows(x, np.full((SAMPLES, 1), -1000.0), BATCH)
    algo = Algo("sgd", lr=BATCH, loss="mae", metrics=(), **options.pop("algo", {}))
    world = on_one_host(1 + workers, costs=costs, faults=faults, seed=seed)
    return train_here(world, data, algo, lambda: OneHot(SAMPLES), epochs=EPOCHS, val=data, **options)


@pytest.mark.parametrize("workers", [1, 2, 7])
def test_each_sync_point_sees_exactly_the_updates_before_it(workers: int) -> None:
    sums = Sums()
    run = once(workers, callbacks=[sums], algo={"validate_every": 5})
    assert run.state["w"].tolist() == [-EPOCHS] * SAMPLES
    points = [validation["samples"] for validation in run.history["validations"]]
    assert points == sorted({*range(5 * BATCH, EPOCHS * SAMPLES, 5 * BATCH), SAMPLES, 2 * SAMPLES, 3 * SAMPLES})
    assert [-seen for seen in sums.seen] == points


def test_two_workers_share_one_momentum() -> None:
    """v <- mu v + g(w), w <- w - lr v, whoever computes g; each gradient is one step late."""
    run = once(2, Costs(compute=1e-3), algo={"momentum": 0.5, "fused": False})
    velocities = (2 - 0.5**k for k in range(SAMPLES * EPOCHS // BATCH))
    assert float(run.state["w"].sum()) == pytest.approx(-BATCH * sum(velocities))


@pytest.mark.parametrize(("peer", "step"), list(itertools.product([1, 3], [0, 1, 4, 9])))
def test_what_a_lost_worker_had_not_done_is_done_by_the_others(peer: int, step: int) -> None:
    run = once(3, faults=[Fault(peer, step, FaultKind.DIE)], seed=step)
    assert run.state["w"].tolist() == [-EPOCHS] * SAMPLES
    assert run.last["samples"] == EPOCHS * SAMPLES
    assert [lost["rank"] for lost in run.history["lost"]] == [peer]


@pytest.mark.parametrize(
    "options", [{"schedule": Schedule.of(warmup=2)}, {"schedule": lambda epoch: min(1, epoch / 2)}]
)
def test_each_step_has_the_rate_of_the_centres_clock(options: dict[str, Any]) -> None:
    factors = (min(1, clock / SAMPLES / 2) for clock in range(0, EPOCHS * SAMPLES, BATCH))
    assert float(once(2, **options).state["w"].sum()) == pytest.approx(-BATCH * sum(factors))


def test_a_full_journal_is_waited_for(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shared_store, "JOURNAL_CAPACITY", 3)
    monkeypatch.setattr(shm_master, "JOURNAL_POLL_SECONDS", 10.0)
    run = train_here(on_one_host(2), Rows(*labelled(200), 1), Algo("sgd", lr=0.1), lambda: nn.Linear(8, 4))
    assert run.last["updates"] == run.last["samples"] == 200


def test_a_late_update_is_refused_and_its_samples_count() -> None:
    run = once(3, algo={"max_staleness": 0})
    late = sum(entry["late_samples"] for entry in run.history["epochs"])
    assert 0 < late < EPOCHS * SAMPLES
    assert float(run.state["w"].sum()) == late - EPOCHS * SAMPLES


@pytest.mark.parametrize(
    "options",
    [{"momentum": 0.9}, {"mode": "easgd"}, {"mode": "easgd", "elastic_order": "before"}, {"mode": "gem"}],
    ids=lambda options: "-".join(map(str, options.values())),
)
def test_a_single_worker_does_what_it_and_a_master_do_with_messages(options: dict[str, Any]) -> None:
    """Among its updates is one that is refused, after which it starts again from the centre weights."""

    def learn(direct: bool) -> Run:
        world = VirtualWorld(2, hosts=[Host((0, 1), cores=2)], direct=direct)
        x, y = labelled(205)
        x[55, 0] = np.nan
        algo = Algo("sgd", validate_every=7, **options)
        return train_here(world, Rows(x, y, 10), algo, Normalized, epochs=3, val=Rows(x, y, 50))

    assert same_bits(learn(True).state, learn(False).state)
