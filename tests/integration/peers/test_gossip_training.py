"""Nodes of a graph as they train: against loops written from the equations, over the virtual clock."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

from nnlo import Algo
from nnlo.comm.costs import Costs, Fault, FaultKind
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import OptionsError, TrainingError
from nnlo.roles.peers.gossip import GossipWorker
from nnlo.topology.graphs import GraphOptions
from tests.support.gossip_jobs import INPUTS, MODES, NODES, Own, algo_of, batches, gradient, linear
from tests.support.jobs import Rows, Run, labelled, same_bits, train_here


def classifies(mode: str) -> Algo:
    return algo_of(mode, loss="categorical_crossentropy", metrics=("acc",), graph="wheel")


# What comes of it.


@pytest.mark.parametrize("counts", [[3, 3, 3, 3, 3], [1, 2, 3, 4, 5]])
def test_dsgd_is_a_loop_and_nodes_go_through_their_own_samples(counts: list[int]) -> None:
    """A node with few begins again while others go on; an epoch is over after as many samples as there are."""
    own, w0, eta = batches(counts), linear().state_dict()["weight"][0], 0.05
    run = train_here(VirtualWorld(1 + NODES), Own(own), algo_of("dsgd"), linear, epochs=4)
    mixing = GraphOptions(graph="wheel").mixings(NODES)[0].matrix
    x = torch.stack([w0] * NODES)
    rounds = -(-4 * sum(counts) // NODES)
    for k in range(rounds):
        x = torch.stack([row - eta * gradient(row, own[i][k % counts[i]]) for i, row in enumerate(x)])
        x = torch.tensor(mixing) @ x
    assert torch.allclose(run.state["weight"][0], x.mean(0), rtol=0, atol=1e-13)
    assert run.last["samples"] == 4 * NODES * rounds
    assert [entry["ranks"]["1"]["updates"] for entry in run.history["epochs"]] == [rounds // 4] * 4
    distances = (x - x.mean(0)).norm(dim=1)
    assert run.last["distances"] == pytest.approx(distances.tolist(), rel=1e-9)
    assert run.last["consensus"] == pytest.approx(float(distances.mean()), rel=1e-9)
    assert run.last["consensus_max"] == pytest.approx(float(distances.max()), rel=1e-9)


def test_dsgt_is_a_loop() -> None:
    own, w0, eta = batches([3] * NODES), linear().state_dict()["weight"][0], 0.05
    run = train_here(VirtualWorld(1 + NODES), Own(own), algo_of("dsgt"), linear, epochs=4)
    mixings = [torch.tensor(one.matrix) for one in GraphOptions(graph="one-peer-exponential").mixings(NODES)]
    x = torch.stack([w0] * NODES)
    y = g = torch.zeros_like(x)
    for k in range(12):
        now = torch.stack([gradient(row, own[i][k % 3]) for i, row in enumerate(x)])
        y, g = y + now - g, now
        x, y = mixings[k % 3] @ (x - eta * y), mixings[k % 3] @ y
    assert torch.allclose(run.state["weight"][0], x.mean(0), rtol=0, atol=1e-13)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("mode", MODES)
def test_each_node_and_the_mean_are_validated(mode: str) -> None:
    """The mean of the nodes is what is left, and its figures are those of the run; those of the nodes stand beside."""
    x, y = labelled(320, 8, 4)
    val = Rows(x, y, 64)
    run = train_here(VirtualWorld(5), Rows(x, y, 16), classifies(mode), lambda: nn.Linear(8, 4), epochs=3, val=val)
    with torch.no_grad():
        answers = run.model(torch.tensor(x)).argmax(1)
    assert run.last["val_acc"] == pytest.approx(float((answers == torch.tensor(y)).double().mean()), abs=1e-6)
    assert list(run.last["nodes"]) == ["1", "2", "3", "4"]
    for place, node in enumerate(run.last["nodes"].values()):
        assert node.keys() == {"distance", "forward_passes", "own_epochs", "bytes", "val_loss", "val_acc"}
        assert node["distance"] == run.last["distances"][place]
        assert node["forward_passes"] == run.last["samples"] / 4 == node["own_epochs"] * 80
        assert node["bytes"] == sum(
            entry["ranks"][str(place + 1)][way] for entry in run.history["epochs"] for way in ("bytes_up", "bytes_down")
        )
    assert len(run.history["validations"]) == 3
    assert run.history["validations"][-1]["nodes"] == run.last["nodes"]


@pytest.mark.parametrize("counts", [[4, 4, 4, 4], [1, 2, 3, 4]])
def test_a_round_has_as_many_batches_everywhere(counts: list[int]) -> None:
    """Also where a node's own data end within it; they are counted within an epoch of the run as well."""
    algo = algo_of("dinno", graph="cycle", validate_every=8, primal_steps=2)
    val = Rows(np.zeros((4, INPUTS)), np.zeros((4, 1)), 4)
    run = train_here(VirtualWorld(5), Own(batches(counts)), algo, linear, epochs=3, val=val)
    for point in run.history["validations"]:
        assert point["samples"] % 32 == 0
        assert [node["forward_passes"] for node in point["nodes"].values()] == [point["samples"] / 4] * 4


def test_distances_of_pairs_and_of_vectors_of_one_length() -> None:
    """The latter as in nn_distributed_training: each vector is divided by its length first."""
    own, w0, eta = batches([1] * 4), linear().state_dict()["weight"][0], 0.05
    val = Rows(np.zeros((4, INPUTS)), np.zeros((4, 1)), 4)
    run = train_here(VirtualWorld(5), Own(own), algo_of("dsgd", graph="none", pairwise=True), linear, val=val)
    x = torch.stack([w0 - eta * gradient(w0, own[i][0]) for i in range(4)])
    assert run.last["pairwise"] == [pytest.approx(row, rel=1e-9) for row in torch.cdist(x, x).tolist()]
    units = x / x.norm(dim=1, keepdim=True)
    assert run.last["consensus_unit"] == pytest.approx(float((units - units.mean(0)).norm(dim=1).mean()), rel=1e-9)


def test_graphs_that_take_turns() -> None:
    """Three random graphs, one a round: x is multiplied by their weights in turn."""
    own, w0, eta = batches([4] * NODES), linear().state_dict()["weight"][0], 0.05
    graphs = {"graph": "random", "graph_p": 0.5, "graph_count": 3}
    run = train_here(VirtualWorld(1 + NODES), Own(own), algo_of("dsgd", **graphs), linear, rounds=7)
    turns = [torch.tensor(one.matrix) for one in GraphOptions(**graphs).mixings(NODES)]
    assert len({tuple(one.ravel().tolist()) for one in turns}) == 3
    x = torch.stack([w0] * NODES)
    for k in range(7):
        x = turns[k % 3] @ torch.stack([row - eta * gradient(row, own[i][k % 4]) for i, row in enumerate(x)])
    assert torch.allclose(run.state["weight"][0], x.mean(0), rtol=0, atol=1e-13)
    degrees = [int((one[2] > 0).sum()) - 1 for one in turns]
    sent = sum(entry["ranks"]["3"]["bytes_up"] for entry in run.history["epochs"])
    assert len(set(degrees)) > 1 and sent == 32 * sum(degrees[k % 3] for k in range(7))


def test_what_travels_is_counted() -> None:
    """Of 4 numbers in float64 a node sends one vector or two a round to each of its neighbours; topk sends less."""
    own = batches([2] * NODES)
    for mode, graph, nbytes in (("dsgd", "cycle", 64), ("dsgt", "cycle", 128), ("dsgd", "complete", 128)):
        run = train_here(VirtualWorld(1 + NODES), Own(own), algo_of(mode, graph=graph), linear)
        assert run.last["ranks"]["3"]["bytes_up"] == run.last["ranks"]["3"]["bytes_down"] == 2 * nbytes
    run = train_here(VirtualWorld(1 + NODES), Own(own), algo_of("choco"), linear)
    assert 0 < run.last["ranks"]["3"]["bytes_up"] < 2 * 64


# What goes wrong.


@pytest.mark.sampled(3)
@pytest.mark.parametrize("mode", MODES)
def test_a_gradient_that_is_not_finite_is_left_out(mode: str) -> None:
    own = batches([3] * NODES)
    own[1][1] = own[1][1][0] * np.inf, own[1][1][1]
    run = train_here(VirtualWorld(1 + NODES), Own(own), algo_of(mode), linear, epochs=3)
    assert torch.isfinite(run.state["weight"]).all()
    assert run.last["ranks"]["2"]["refused"] >= 1
    assert all(run.last["ranks"][str(n)]["refused"] == 0 for n in (1, 3, 4, 5))


@pytest.mark.sampled(1)
@pytest.mark.parametrize("sync_every", [1, 2])
@pytest.mark.parametrize("mode", ["dsgd", "choco"])
def test_such_a_batch_leaves_no_trace_in_the_buffers(mode: str, sync_every: int) -> None:
    """Node 2 refuses one of its three batches each time, and not all that follow."""
    own = batches([3] * NODES)
    own[1][1] = own[1][1][0] * np.inf, own[1][1][1]

    def normed() -> nn.Module:
        return nn.Sequential(nn.BatchNorm1d(INPUTS, dtype=torch.float64), linear())

    algo = algo_of(mode, sync_every=sync_every)
    run = train_here(VirtualWorld(1 + NODES), Own(own), algo, normed, epochs=6)
    assert all(torch.isfinite(value).all() for value in run.state.values())
    assert sum(epoch["ranks"]["2"]["refused"] for epoch in run.history["epochs"]) == 6


def test_weights_that_are_not_finite_end_the_job() -> None:
    with pytest.raises(TrainingError, match="inf or nan"):
        train_here(VirtualWorld(1 + NODES), Own(batches([3] * NODES)), algo_of("dsgd", lr=1e300), linear, epochs=50)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("step", [0, 3, 7])
def test_the_others_go_on_without_a_lost_node(mode: str, step: int) -> None:
    faults = [Fault(2, step, FaultKind.DIE)]
    world = VirtualWorld(1 + NODES, faults=faults, costs=Costs(notice=0.01), seed=4)
    graph = {"graph": "cycle"} if mode != "dsgt" else {}
    run = train_here(world, Own(batches([3] * NODES)), algo_of(mode, **graph), linear, epochs=6)
    assert run.history["outcome"] == "done"
    assert [lost["rank"] for lost in run.history["lost"]] == [2]
    assert torch.isfinite(run.state["weight"]).all()
    assert len(run.last["distances"]) == NODES - 1
    assert run.last["loss"] < run.history["epochs"][0]["loss"]


def test_a_graph_that_there_cannot_be_is_refused_before_anything_runs() -> None:
    with pytest.raises(OptionsError, match="--graph torus needs a rectangle of 3 by 3"):
        train_here(VirtualWorld(1 + NODES), Own(batches([1] * NODES)), algo_of("dsgd", graph="torus"), linear)


# Checkpoints.


@pytest.mark.sampled(1)
@pytest.mark.parametrize("mode", MODES)
def test_training_goes_on_bit_for_bit(mode: str, tmp_path: Path) -> None:
    x, y = labelled(200, 8, 4)

    def run(epochs: int, **more: Any) -> Run:
        world, data, val = VirtualWorld(1 + NODES, seed=3), Rows(x, y, 16), Rows(x, y, 64)
        return train_here(world, data, classifies(mode), lambda: nn.Linear(8, 4), epochs=epochs, val=val, **more)

    whole = run(5)
    run(2, checkpoint=tmp_path, checkpoint_interval=1)
    rest = run(5, restore=tmp_path)
    assert same_bits(whole.state, rest.state)
    assert [entry["nodes"] for entry in whole.history["epochs"]] == [entry["nodes"] for entry in rest.history["epochs"]]


def test_with_other_nodes_all_begin_at_the_mean(tmp_path: Path) -> None:
    x, y = labelled(200, 8, 4)

    def run(nodes: int, epochs: int, **more: Any) -> Run:
        algo = Algo("sgd", mode="dinno", lr=0.02)
        return train_here(VirtualWorld(1 + nodes), Rows(x, y, 16), algo, lambda: nn.Linear(8, 4), epochs=epochs, **more)

    first = run(5, 3, checkpoint=tmp_path)
    second = run(3, 6, restore=tmp_path)
    assert second.history["outcome"] == "done"
    assert second.last["loss"] < first.last["loss"]
    assert len(second.last["distances"]) == 3


@pytest.mark.sampled(2)
@pytest.mark.parametrize("mode", MODES)
def test_nodes_that_go_on_at_different_times_come_to_the_same(mode: str) -> None:
    states = [
        train_here(
            VirtualWorld(1 + NODES, costs=Costs(compute=1e-4, spread=spread)), Rows(*labelled(80), 8),
            Algo(mode=mode, **{"optimizer": "sgd", **MODES[mode]}), lambda: nn.Linear(8, 4), epochs=2,
        ).state
        for spread in (0.0, 1e-3)
    ]  # fmt: skip
    assert same_bits(*states)


def test_a_rate_that_falls_with_the_rounds_is_in_the_history() -> None:
    run = train_here(
        VirtualWorld(3), Rows(*labelled(32), 8), Algo("sgd", mode="dsgd", lr=0.25, dsgd_mu=0.5),
        lambda: nn.Linear(8, 4), epochs=2,
    )  # fmt: skip
    rates = [0.25]
    for _ in range(3):
        rates.append(rates[-1] * (1 - 0.5 * rates[-1]))
    assert [entry["lr"] for entry in run.history["epochs"]] == pytest.approx([rates[1], rates[3]])


@pytest.mark.sampled(3)
@pytest.mark.parametrize("seed", range(0, 130, 5))
def test_the_first_node_may_die_as_it_reaches_a_sync_point(seed: int) -> None:
    """Rank 0 looks at what the others have then, and does not take that for what they have at the next point."""
    fault = Fault(1, 3, FaultKind.DIE, 0.008 + seed * 1.2e-5)
    costs = Costs(compute=1e-3, notice=1e-5, latency=1e-4, spread=3e-4)
    world = VirtualWorld(4, costs=costs, faults=[fault], seed=seed)
    val, algo = Rows(*labelled(16, seed=1), 8), Algo("sgd", mode="dsgd", lr=0.1)
    run = train_here(world, Rows(*labelled(96), 8), algo, lambda: nn.Linear(8, 4), val=val, epochs=2)
    first, last = run.history["validations"]
    assert {"2", "3"} == first["nodes"].keys() - {"1"} == last["nodes"].keys()
    assert all(first["nodes"][node]["val_loss"] != last["nodes"][node]["val_loss"] for node in ("2", "3"))


def test_a_node_that_dies_before_it_sends_its_weights_is_left_out(monkeypatch: pytest.MonkeyPatch) -> None:
    show = GossipWorker._send_own_weights

    async def failing(self: GossipWorker) -> None:
        if self.transport.id == 2:
            await self.transport.kill_self("it is told to")
        await show(self)

    monkeypatch.setattr(GossipWorker, "_send_own_weights", failing)
    world = VirtualWorld(4, costs=Costs(compute=1e-3, notice=0.02))
    val, algo = Rows(*labelled(16, seed=1), 8), Algo("sgd", mode="dsgd", lr=0.1)
    run = train_here(world, Rows(*labelled(96), 8), algo, lambda: nn.Linear(8, 4), val=val, epochs=2)
    assert [set(one["nodes"]) for one in run.history["validations"]] == [{"1", "3"}, {"1", "3"}]
