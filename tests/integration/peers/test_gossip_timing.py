"""Nodes of a graph wait only for their neighbours, and come to the same results however far they drift apart."""

from __future__ import annotations

import random
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from torch import nn

from nnlo import Algo, Callback
from nnlo.comm.costs import Costs, Fault, FaultKind
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import Preempted
from tests.support.jobs import Batches, Rows, Run, cut, labelled, same_bits, train_here

NODES = 6
X, Y = labelled(150)
DATA = {"files": Rows(X, Y, 4), "generator": Batches(cut(X, Y, [4, 3, 4, 2, 4] * 8))}


def erratic(seed: int, **more: Any) -> VirtualWorld:
    rng = np.random.default_rng(seed)
    costs = Costs(compute=lambda peer, samples: rng.exponential() ** 2, offload=0.05, notice=rng.exponential())
    return VirtualWorld(1 + NODES, costs=costs, **more)


def learn(world: VirtualWorld, data: str = "files", graph: str = "cycle", **options: Any) -> Run:
    algo = Algo("sgd", mode="dsgt", lr=0.1, graph=graph, validate_every=20)
    options = {"epochs": 3, "schedule": "cosine", "val": Rows(X[:8], Y[:8], 8), **options}
    return train_here(world, DATA[data], algo, lambda: nn.Linear(8, 4), **options)


def figures(run: Run) -> list[Any]:
    entries = [*run.history["epochs"], *run.history["validations"]]
    return [[entry.get(key) for key in ("samples", "loss", "val_loss", "lr", "nodes")] for entry in entries]


@pytest.mark.parametrize("checkpoints", [False, True])
def test_a_stalled_node_holds_up_the_others_by_their_distance(checkpoints: bool, tmp_path: Path) -> None:
    """Each edge of the way lets a node compute one batch more, also across a validation and the end of an epoch."""
    begun: dict[int, list[float]] = {peer: [] for peer in range(1, 9)}

    def compute(peer: int, samples: int) -> float:
        begun[peer].append(world.now())
        return 1.0

    world = VirtualWorld(9, costs=Costs(compute=compute), faults=[Fault(1, 3, FaultKind.STALL, 100.0)])
    learn(world, **({"checkpoint": tmp_path, "checkpoint_interval": 1} if checkpoints else {}))
    assert [sum(time < 100 for time in times) for times in begun.values()] == [4, 4, 5, 6, 7, 6, 5, 4]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("options", [{}, {"target_metric": "val_loss,<,9"}])
@pytest.mark.parametrize("graph", ["cycle", "none", "one-peer-exponential"])
@pytest.mark.parametrize("data", DATA)
def test_results_do_not_depend_on_the_timing(data: str, graph: str, options: dict[str, Any]) -> None:
    even, uneven = (learn(world, data, graph, **options) for world in (VirtualWorld(1 + NODES), erratic(1)))
    assert same_bits(even.state, uneven.state)
    assert figures(even) == figures(uneven)
    assert even.history["outcome"] == ("stopped" if options else "done")


class Signal(Callback):
    changes_training = False
    may_stop = False

    def on_train_batch_end(self, batch: int, logs: dict[str, Any]) -> None:
        if batch == 1:
            self.manager.signals.caught = "SIGUSR1"


@pytest.mark.sampled(1)
@pytest.mark.parametrize("graph", ["cycle", "none"])
@pytest.mark.parametrize("data", DATA)
def test_nodes_that_are_apart_come_together_for_a_signal(data: str, graph: str, tmp_path: Path) -> None:
    whole = learn(VirtualWorld(1 + NODES), data, graph, epochs=5)
    with pytest.raises(Preempted):
        learn(erratic(2), data, graph, epochs=5, checkpoint=tmp_path, callbacks=[Signal()])
    resumed = learn(erratic(3), data, graph, epochs=5, checkpoint=tmp_path, restore="auto")
    assert same_bits(resumed.state, whole.state)
    assert figures(resumed) == figures(whole)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("seed", range(12))
def test_whoever_dies_when_the_run_ends_and_accounts_for_its_samples(seed: int, tmp_path: Path) -> None:
    chance = random.Random(seed)
    dying = chance.sample(range(1, 1 + NODES), chance.randint(1, 3))
    faults = [
        Fault(peer, chance.randint(0, 9), FaultKind.DIE, chance.choice((0, 2 * chance.random()))) for peer in dying
    ]
    graph = chance.choice(("cycle", "none", "star", "one-peer-exponential"))
    saves = {"checkpoint": tmp_path, "checkpoint_interval": 1} if seed % 2 else {}
    run = learn(erratic(seed, faults=faults), chance.choice(list(DATA)), graph, **saves)
    epochs = run.history["epochs"]
    assert run.history["outcome"] == "done" and len(epochs) == 3
    assert {lost["rank"] for lost in run.history["lost"]} == set(dying)
    assert len(run.last["nodes"]) == NODES - len(dying)
    trained = sum(rank["samples"] for entry in epochs for rank in entry["ranks"].values())
    assert trained + sum(entry["skipped_samples"] for entry in epochs) == run.last["samples"]
