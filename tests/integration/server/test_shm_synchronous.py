"""Synchronous steps that workers take themselves, in shared memory, are those that a master takes with messages."""

from __future__ import annotations

from itertools import pairwise
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn

from nnlo import Algo
from nnlo.comm.costs import Costs, Fault, FaultKind, Host
from nnlo.comm.virtual import VirtualWorld
from nnlo.roles.server.shm_master import SharedMemoryMaster
from nnlo.roles.server.shm_worker import SyncSharedMemoryWorker
from nnlo.roles.server.store import MasterStore
from nnlo.roles.shared_store import SharedStoreMemory, StepBarrier
from tests.support.counting import OneHot
from tests.support.jobs import Rows, Run, labelled, on_one_host, same_bits, train_here

X, Y = labelled(205)
MODES: dict[str, dict[str, Any]] = {
    "downpour": {"synchronous": True, "momentum": 0.9},
    "downpour with local steps": {"synchronous": True, "sync_every": 3, "local_lr": 0.05},
    "sign": {"mode": "sign", "zero": "plus"},
    "vote": {"mode": "vote", "sync_every": 2},
}


class Faulty(nn.Module):
    """A linear map whose gradient is nan for the sample that starts with 7."""

    def __init__(self) -> None:
        super().__init__()
        self.inner = nn.Sequential(nn.Linear(8, 6), nn.BatchNorm1d(6), nn.Linear(6, 4))

    def forward(self, x: Tensor) -> Tensor:
        y: Tensor = self.inner(x)
        return y * torch.where((x[:, 0] == 7).any() & torch.is_grad_enabled(), torch.nan, 1.0)


def learn(mode: str, workers: int, direct: bool, x: Any = X, **options: Any) -> Run:
    host = Host(tuple(range(workers + 1)), cores=workers + 1)
    world = VirtualWorld(workers + 1, hosts=[host], costs=Costs(compute=1e-3, jitter=0.3), direct=direct)
    algo = Algo("sgd", lr=0.01, validate_every=7, **MODES[mode])
    return train_here(world, Rows(x, Y, 10), algo, Faulty, epochs=3, val=Rows(X, Y, 50), **options)


def lasting(entry: Any) -> Any:
    """The same without times, and without the bytes sent to workers, who find the initial weights in shared memory."""
    if isinstance(entry, dict):
        return {key: lasting(value) for key, value in entry.items() if "second" not in key and key != "bytes_down"}
    return [lasting(one) for one in entry] if isinstance(entry, list) else entry


@pytest.mark.sampled(2)
@pytest.mark.parametrize("workers", [1, 2, 3, 6])
@pytest.mark.parametrize("mode", MODES)
def test_same_weights_and_history(mode: str, workers: int) -> None:
    joint, plain = (learn(mode, workers, direct) for direct in (True, False))
    assert same_bits(joint.state, plain.state)
    for name in ("epochs", "validations"):
        assert lasting(joint.history[name]) == lasting(plain.history[name])


def test_the_master_takes_the_first_and_the_last_step_of_an_epoch(monkeypatch: pytest.MonkeyPatch) -> None:
    versions: list[int] = []
    step = MasterStore.apply
    monkeypatch.setattr(MasterStore, "apply", lambda self, *rest: versions.append(self.version) or step(self, *rest))
    train_here(on_one_host(3), Rows(X[:200], Y[:200], 10), Algo("sgd", synchronous=True), Faulty, epochs=2)
    assert versions == [0, 9, 10, 19]


@pytest.mark.sampled(2)
@pytest.mark.parametrize("mode", MODES)
def test_a_refused_update_is_left_out(mode: str) -> None:
    x = X.copy()
    x[55, 0] = x[130, 0] = 7
    joint, plain = (learn(mode, 2, direct, x) for direct in (True, False))
    assert joint.history["epochs"][0]["refused"] == 2
    assert same_bits(joint.state, plain.state)
    assert lasting(joint.history["epochs"]) == lasting(plain.history["epochs"])


class Shrinking(nn.Linear):
    def forward(self, x: Tensor) -> Tensor:
        with torch.no_grad():
            self.weight.mul_(0.5)
        return super().forward(x)


def test_a_model_that_changes_its_weights_changes_only_its_own() -> None:
    def learn(direct: bool) -> Run:
        world = VirtualWorld(3, hosts=[Host((0, 1, 2), cores=3)], costs=Costs(jitter=0.3), direct=direct)
        return train_here(world, Rows(X, Y, 10), Algo("sgd", lr=0.1, synchronous=True), lambda: Shrinking(8, 4))

    assert same_bits(learn(True).state, learn(False).state)


@pytest.mark.sampled(6)
@pytest.mark.parametrize("late", [False, True])
@pytest.mark.parametrize("step", [0, 1, 4, 9])
@pytest.mark.parametrize("peer", [1, 3])
def test_the_others_go_on_without_a_lost_worker(
    peer: int, step: int, late: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each step takes 1 off the weights together: its samples share it.

    late: the master hears of the loss before it has read of the lost worker's last step.
    """
    if late:
        drain = SharedMemoryMaster._drain_journal

        async def seldom(self: SharedMemoryMaster) -> None:
            if not world.lost.intersection(self._links):
                await drain(self)

        monkeypatch.setattr(SharedMemoryMaster, "_drain_journal", seldom)
    samples, epochs, faults = 96, 3, [Fault(peer, step, FaultKind.DIE)]
    x = np.arange(samples, dtype="float64")[:, None]
    world = on_one_host(4, costs=Costs(compute=1e-3, jitter=0.5, notice=0.01), faults=faults)
    algo = Algo("sgd", lr=1.0, loss="mae", metrics=(), synchronous=True)
    run = train_here(world, Rows(x, np.full((samples, 1), -1000.0), 4), algo, lambda: OneHot(samples), epochs=epochs)
    assert run.last["samples"] == epochs * samples
    assert float(run.state["w"].sum()) == pytest.approx(-sum(entry["updates"] for entry in run.history["epochs"]))
    assert [lost["rank"] for lost in run.history["lost"]] == [peer]


class Shrinks(nn.Linear):
    """Halves its weights in every forward pass in training, by a way of which torch keeps no count."""

    def forward(self, x: Tensor) -> Tensor:
        if self.training:
            self.weight.data.mul_(0.5)
        return super().forward(x)


def test_a_model_that_changes_its_weights_leaves_those_of_others_alone() -> None:
    runs = []
    for direct in (True, False):
        world = VirtualWorld(3, hosts=[Host((0, 1, 2), cores=3)], direct=direct)
        algo = Algo("sgd", lr=0.1, synchronous=True)
        runs.append(train_here(world, Rows(X, Y, 10), algo, lambda: Shrinks(8, 4), epochs=2))
    assert same_bits(runs[0].state, runs[1].state)


def test_a_worker_that_has_waited_reads_the_step_only_after_taking_the_lock(monkeypatch):
    """Only the lock orders the version against the weights on a weakly ordered processor."""
    events = {peer: [] for peer in (1, 2)}

    def watch(owner, method, peer_of):
        original = getattr(owner, method)

        def watched(self):
            events[peer_of(self)].append(method)
            return original(self)

        monkeypatch.setattr(owner, method, watched)

    watch(StepBarrier, "is_released", lambda barrier: barrier._shared._peer)
    watch(SyncSharedMemoryWorker, "_adopt_centre", lambda worker: worker.transport.id)
    enter = SharedStoreMemory.__enter__
    monkeypatch.setattr(
        SharedStoreMemory, "__enter__", lambda self: events.get(self._peer, []).append("lock") or enter(self)
    )
    train_here(on_one_host(3), Rows(X[:200], Y[:200], 10), Algo("sgd", synchronous=True), Faulty)
    pairs = {pair for seen in events.values() for pair in pairwise(seen)}
    assert ("is_released", "lock") in pairs
    assert ("is_released", "_adopt_centre") not in pairs
