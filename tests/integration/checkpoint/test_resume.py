"""Training that goes on from a checkpoint: bit for bit what it would have been without the stop."""

from __future__ import annotations

import random
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from torch import nn

from nnlo import Algo
from nnlo.checkpoint.store import SavedCheckpoint
from nnlo.comm.costs import Costs, Fault
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import OptionsError
from tests.support.counting import OneHot
from tests.support.jobs import Rows, Run, labelled, on_one_host, same_bits, train_here
from tests.support.resuming import BATCH, EXACT, SAMPLES, algo_of, kept_in, learn, same_figures, sgd

GRAPH = {order: (4, sgd(mode="dsgd", dsgd_order=order, dsgd_mu=0.5)) for order in ("combine-then-adapt", "together")}


@pytest.mark.sampled(2)
@pytest.mark.parametrize("what", EXACT | GRAPH)
def test_after_every_step_it_goes_on_bit_for_bit(what: str, tmp_path: Path) -> None:
    size, options = (EXACT | GRAPH)[what]
    more: dict[str, Any] = {"schedule": "cosine", "seed": 3}
    if what.endswith("on one host"):
        more["world"] = on_one_host(size, costs=Costs(compute=1e-3))
    plain = learn(size, algo_of(options), **more)
    whole = learn(size, algo_of(options), checkpoint=tmp_path, checkpoint_every="0.001s", keep=99, **more)
    assert same_bits(whole.state, plain.state), "a checkpoint changed the training"
    kept = kept_in(tmp_path)
    epochs = []
    for folder in kept[:-1] if len(kept) < 10 else kept[:-1:3]:
        again = learn(size, algo_of(options), restore=folder, **more)
        assert same_bits(again.state, plain.state), f"not the same after {folder}"
        assert same_figures(again.history, plain.history)
        epochs.append(again.history["restored"][0]["samples"] / SAMPLES)
    assert epochs == sorted(epochs) and any(epoch % 1 for epoch in epochs), "none was within an epoch"


@pytest.mark.sampled(1)
@pytest.mark.parametrize("optimizer", ["momentum", "adagrad"])
@pytest.mark.parametrize("shares", [(True, False), (False, True, False)], ids=str)
def test_with_and_without_shared_memory_in_turn(optimizer: str, shares: Sequence[bool], tmp_path: Path) -> None:
    """As if the job got one host in one run and several in the next."""

    def train(shared: bool, **options: Any) -> Run:
        costs = Costs(compute=1e-3)
        world = on_one_host(4, costs=costs) if shared else VirtualWorld(4, costs=costs)
        return learn(4, Algo(optimizer, mode="sign", lr=0.01), world=world, **options)

    run, last = None, None
    for number, shared in enumerate(shares):
        folder = tmp_path / str(number)
        run = train(shared, checkpoint=folder, checkpoint_every="0.001s", keep=999, restore=last)
        found = kept_in(folder)
        last = found[len(found) // 3]
    assert run is not None
    assert same_bits(run.state, train(False).state)


# Exactly once, whoever goes on.

ONE_HOT = 96


def once(size: int, epochs: int, faults: Sequence[Fault] = (), seed: int = 0, **options: Any) -> Run:
    """One unit is taken off w[n] for each time that sample n is trained on in an asynchronous update."""
    x = np.arange(ONE_HOT, dtype="float64")[:, None]
    data = Rows(x, np.full((ONE_HOT, 1), -1000.0), BATCH)
    algo = Algo("sgd", lr=BATCH, loss="mae", metrics=(), **options.pop("mode_options", {}))
    speeds = [random.Random(seed * size + rank).uniform(2e-4, 2e-3) for rank in range(size)]
    costs = Costs(compute=lambda rank, samples: speeds[rank] * samples, jitter=0.2, notice=0.01)
    world = VirtualWorld(size, costs=costs, faults=faults, seed=seed)
    return train_here(world, data, algo, lambda: OneHot(ONE_HOT), epochs=epochs, **options)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("seed", range(2))
@pytest.mark.parametrize("masters", [1, 3])
@pytest.mark.parametrize("after", [2, 3, 6])
def test_with_other_numbers_of_workers_each_sample_counts_once(
    after: int, masters: int, seed: int, tmp_path: Path
) -> None:
    before = 5 if masters == 1 else 7
    once(before, 3, seed=seed, checkpoint=tmp_path, checkpoint_every="0.009s", keep=99, num_masters=masters)
    kept = kept_in(tmp_path)
    assert len(kept) >= 4
    for folder in kept:
        run = once(after, 4, seed=seed, restore=folder)
        assert run.state["w"].tolist() == [-4.0] * ONE_HOT
        assert run.last["samples"] == 4 * ONE_HOT


@pytest.mark.parametrize("mode", ["allreduce", "local"])
def test_collectives_whose_workers_have_parts_of_the_data_go_on_with_fewer(mode: str, tmp_path: Path) -> None:
    split = {"data_split": "even", "checkpoint": tmp_path}
    learn(5, Algo("sgd", mode=mode), epochs=1, **split)
    run = learn(4, Algo("sgd", mode=mode), epochs=2, restore="auto", **split)
    assert [entry["samples"] for entry in run.history["epochs"]] == [SAMPLES, 2 * SAMPLES]


@pytest.mark.parametrize("mode", ["allreduce", "local"])
def test_their_clock_goes_back_with_the_epoch(mode: str, tmp_path: Path) -> None:
    """The epoch starts over, since the batches of another number of workers are others."""
    split = {"data_split": "even", "checkpoint": tmp_path}
    learn(5, Algo("sgd", mode=mode), checkpoint_every="0.001s", keep=99, **split)
    middle = next(folder for folder in kept_in(tmp_path) if SavedCheckpoint(folder).manifest["samples"] % SAMPLES > 0)
    run = learn(4, Algo("sgd", mode=mode), restore=middle, data_split="even")
    assert [entry["samples"] for entry in run.history["epochs"]] == [SAMPLES, 2 * SAMPLES]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("workers", [2, 4])
@pytest.mark.parametrize("options", [{}, {"synchronous": True}], ids=["asynchronous", "synchronous"])
@pytest.mark.slow
def test_an_epoch_starts_over_for_workers_with_other_parts_of_the_data(
    options: dict[str, Any], workers: int, tmp_path: Path
) -> None:
    """Some workers were ahead of the others, in the next epoch."""
    world = VirtualWorld(4, costs=Costs(compute=lambda rank, samples: 1e-3 * samples * rank))
    split = {"data_split": "even", "epochs": 3}
    learn(4, Algo("sgd", **options), world=world, checkpoint=tmp_path, checkpoint_every="0.001s", keep=99, **split)
    for folder in kept_in(tmp_path)[:-1]:
        run = learn(1 + workers, Algo("sgd", **options), restore=folder, **split)
        closed = int(SavedCheckpoint(folder).manifest["epoch"])
        assert [entry["samples"] for entry in run.history["epochs"]] == [SAMPLES, 2 * SAMPLES, 3 * SAMPLES]
        trained = [sum(rank["samples"] for rank in entry["ranks"].values()) for entry in run.history["epochs"]]
        assert trained[closed:] == [SAMPLES] * (3 - closed)


CHANGED: dict[str, tuple[dict[str, Any], dict[str, Any], str]] = {
    "error feedback": (
        sgd(mode="allreduce", compress="topk:ratio=0.2"),
        sgd(mode="allreduce", compress="topk:ratio=0.2", error_feedback=False),
        "error feedback: True, .* error feedback: False",
    ),
    "elastic momentum": ({"mode": "easgd"}, {"mode": "easgd", "elastic_momentum": 0.9}, "elastic momentum: False"),
    "exchange": ({"mode": "sign"}, {"mode": "sign", "exchange": "collective"}, "exchanges by way of server"),
    "graph": ({"mode": "choco", "graph": "cycle"}, {"mode": "choco", "graph": "complete"}, "the graph .*cycle"),
}


@pytest.mark.parametrize("what", CHANGED)
def test_what_the_state_would_not_fit_is_refused(what: str, tmp_path: Path) -> None:
    before, after, said = CHANGED[what]
    learn(5, algo_of(before), epochs=1, checkpoint=tmp_path)
    with pytest.raises(OptionsError, match=f"the saved run had {said}"):
        learn(5, algo_of(after), restore=tmp_path)


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("before", "after"),
    [
        ({"mode": "easgd", "elastic_momentum": 0.9}, {"elastic_lr": 0.2}),
        ({"mode": "easgd"}, {"elastic_lr": 0.2}),
        ({"mode": "dinno"}, {"rho": 5.0}),
        ({"mode": "choco"}, {"choco_gamma": 0.1}),
        ({"mode": "downpour", "lr": np.float32(0.1)}, {"lr": np.float64(0.4)}),
    ],
    ids=str,
)
def test_rates_may_change(before: dict[str, Any], after: dict[str, Any], tmp_path: Path) -> None:
    """So a run that resumes with another one goes elsewhere than with the same."""
    learn(4, algo_of(before), epochs=1, checkpoint=tmp_path)
    same, other = (learn(4, algo_of(before | more), epochs=2, restore=tmp_path) for more in ({}, after))
    assert not same_bits(same.state, other.state)


def test_members_of_a_team_keep_their_loss_scale(tmp_path: Path) -> None:
    """Large samples overflow until it is low enough; each such batch draws a mask for dropout."""
    x, y = labelled(40)

    def train(**options: Any) -> Run:
        algo = Algo("sgd", mode="allreduce", lr=1e-4, amp="fp16")
        world = VirtualWorld(5, costs=Costs(compute=1e-3))
        data = Rows(x * 300, y, BATCH)
        return train_here(world, data, algo, plain_network, epochs=3, num_processes=2, **options)

    train(checkpoint=tmp_path, checkpoint_every="0.001s", keep=99)
    found = kept_in(tmp_path)
    assert same_bits(train(restore=found[len(found) // 2]).state, train().state)


def plain_network() -> nn.Module:
    return nn.Sequential(nn.Linear(8, 12), nn.Dropout(0.3), nn.Linear(12, 4))


@pytest.mark.parametrize("mode", ["downpour", "allreduce"])
def test_the_best_checkpoint_is_one_at_the_end_of_an_epoch(mode: str, tmp_path: Path) -> None:
    """Others are written in between, after an epoch that was better."""
    options = {"lr": 2.0, "checkpoint_every": "0.01s", "keep": 99, "keep_best": ["val_loss"]}
    algo = Algo("sgd", mode=mode, lr=options.pop("lr"))
    run = learn(4, algo, epochs=5, checkpoint=tmp_path, checkpoint_interval=2, **options)
    epochs = {path.name: SavedCheckpoint(path).manifest["epoch"] for path in kept_in(tmp_path)}
    assert len(epochs) > 5, "some are written within epochs"
    losses = {entry["epoch"]: entry["val_loss"] for entry in run.history["epochs"]}
    assert int(epochs[(tmp_path / "best").read_text().strip()]) == min(losses, key=losses.__getitem__)
