"""Graphs that a function of the round gives: they change, fall apart, and leave nodes without neighbours."""

from __future__ import annotations

import itertools
import json
from pathlib import Path
from typing import Any

import networkx as nx
import numpy as np
import pytest
import torch
from torch import Tensor, nn

import nnlo
from nnlo.comm.costs import Costs, Fault, FaultKind
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import OptionsError, TrainingError
from nnlo.roles.peers.gossip import GossipWorker
from tests.support.gossip_jobs import MODES, NODES, Own, algo_of, batches, gradient, linear
from tests.support.jobs import Run, labelled, same_bits, train_here

ROUNDS = 10
OWN = batches([4] * NODES)


def drifting(number: int) -> nx.Graph:
    """The same for two rounds at a time; there is no edge at all in the first two."""
    return nx.gnp_random_graph(NODES, 0.35 if number > 1 else 0.0, seed=number // 2)


def weights_of(graph: nx.Graph) -> Tensor:
    w = torch.zeros(NODES, NODES, dtype=torch.float64)
    for i, j in graph.edges:
        w[i, j] = w[j, i] = 1 / (1 + max(graph.degree[i], graph.degree[j]))
    return w + torch.diag(1 - w.sum(1))


def learn(mode: str, graph: Any, rounds: int = ROUNDS, algo: Any = None, faults: Any = (), **more: Any) -> Run:
    world = VirtualWorld(1 + NODES, costs=Costs(jitter=0.9, notice=1e-4), faults=faults)
    return train_here(world, Own(OWN), algo_of(mode, graph=graph, **algo or {}), linear, rounds=rounds, **more)


@pytest.mark.parametrize("mode", ["dsgd", "choco"])
def test_it_is_a_loop_over_the_graphs(mode: str) -> None:
    """With top-k for choco, whose estimates then lag behind the weights."""
    run = learn(mode, drifting)
    x = known = torch.stack([linear().state_dict()["weight"][0]] * NODES)
    for k in range(ROUNDS):
        w = weights_of(drifting(k))
        x = torch.stack([row - 0.05 * gradient(row, OWN[i][k % 4]) for i, row in enumerate(x)])
        if mode == "choco":
            largest = (x - known).abs().topk(2).indices
            known = known + torch.zeros_like(x).scatter(1, largest, (x - known).gather(1, largest))
        x = x + 0.4 * (w @ known - known) if mode == "choco" else w @ x
    assert run.last["distances"] == pytest.approx((x - x.mean(0)).norm(dim=1).tolist(), rel=1e-6)
    assert torch.allclose(run.state["weight"][0], x.mean(0), rtol=0, atol=1e-7)


@pytest.mark.parametrize("mode", ["dinno", "prox-pda", "dsgt", "next"])
def test_sums_hold_when_edges_change(mode: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The dual variables sum to 0, and the tracked gradients to the gradients."""
    kept: dict[int, list[Tensor]] = {}
    report = GossipWorker._report_round

    async def watched(self: GossipWorker) -> bool:
        state = self.model.state
        value = state["p"].clone() if "p" in state else state["y"] - state["gradient"]
        kept.setdefault(self.progress.version, []).append(value)
        return await report(self)

    monkeypatch.setattr(GossipWorker, "_report_round", watched)
    assert learn(mode, drifting).state["weight"].isfinite().all()
    assert len(kept) == ROUNDS and torch.stack(kept[ROUNDS]).abs().max() > 1e-3
    assert max(float(torch.stack(values).sum(0).abs().max()) for values in kept.values()) < 1e-12


@pytest.mark.sampled(2)
@pytest.mark.parametrize("mode", MODES)
def test_a_matrix_of_ones_is_the_complete_graph(mode: str) -> None:
    assert same_bits(learn(mode, lambda _: np.ones((NODES, NODES)), 3).state, learn(mode, "complete", 3).state)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("mode", ["choco", "prox-pda", "next"])
def test_it_resumes_where_the_graph_changes(mode: str, tmp_path: Path) -> None:
    learn(mode, drifting, 4, checkpoint=tmp_path)
    assert same_bits(learn(mode, drifting, restore=tmp_path).state, learn(mode, drifting).state)


def test_after_a_loss_the_others_keep_their_numbers() -> None:
    """Node 0 is lost. Nodes 3 and 4, with ranks 4 and 5, remain the only neighbours."""
    run = learn("choco", lambda _: nx.Graph([(3, 4)]), 40, faults=[Fault(1, 1, FaultKind.DIE)])
    assert [rank for rank, counts in run.last["ranks"].items() if counts["bytes_up"]] == ["4", "5"]


def test_fit_takes_one_and_asks_only_for_the_rounds_that_it_runs() -> None:
    asked = set()

    def graph(number: int) -> Tensor:
        asked.add(number)
        return torch.ones(3, 3, dtype=torch.bool)

    options = {"mode": "dinno", "graph": graph, "rounds": 3, "batch": 4}
    history = nnlo.fit(nn.Linear(8, 4), labelled(48), comm=VirtualWorld(4), verbose=False, **options)
    assert asked == {0, 1, 2} and '"graph": "function"' in json.dumps(history)


@pytest.mark.parametrize(
    ("given", "message"),
    [
        (None, "gives NoneType: return a networkx graph"),
        (np.ones((4, 4)), r"gives shape \(4, 4\): .* of 5 by 5"),
        (np.triu(np.ones((5, 5))), "one direction only"),
        (nx.path_graph(6), "node 5: 5 workers are nodes 0 to 4"),
        (nx.DiGraph([(0, 1)]), "a directed graph"),
    ],
)
def test_what_is_no_graph_of_the_nodes_is_refused(given: Any, message: str) -> None:
    with pytest.raises(OptionsError, match=message):
        learn("dsgd", lambda _: given)


def test_a_function_that_is_not_one_of_the_round_is_refused() -> None:
    turns = itertools.cycle([nx.path_graph(NODES), nx.cycle_graph(NODES)])
    with pytest.raises(OptionsError, match="different graphs for round 0"):
        learn("dsgd", lambda _: next(turns))


def test_ranks_that_disagree_end_the_job() -> None:
    answers = iter([nx.complete_graph(NODES)])
    with pytest.raises(TrainingError, match="disagree on whether they are neighbours in round 1"):
        learn("dsgd", lambda number: next(answers, nx.Graph()) if number == 1 else nx.complete_graph(NODES))
