"""With --scale auto, synchronous steps stop waiting for all once workers differ in speed.

The gradient of `Counting` tells who was in a batch. With SGD, each use of a sample takes exactly 1 off its weight, if
gradients are weighted rightly and the rate follows the size of each step.
"""

from __future__ import annotations

import logging
import random
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

import nnlo
from nnlo import Algo
from nnlo.comm.costs import Costs, Fault, FaultKind
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import Preempted
from nnlo.roles.speeds import Patience, SpeedMonitor, plan_step
from tests.support.callbacks import Told
from tests.support.counting import (
    BATCH,
    BATCHES,
    EPOCHS,
    Counting,
    X,
    Y,
    check_each_sample_counts_once,
    count,
    steps,
)
from tests.support.jobs import Batches, Rows, Run, cut, labelled, on_one_host, same_bits, train_here

ONE_SLOW = (4, 1, 1, 1, 1, 1, 1, 1)
MIXED = (1, 2.1, 2.1, 2.1, 2.1, 2.1, 5, 30)  # the first computes two batches in a step, and the last two none


def world_of(times: Sequence[float], first: int = 1, make: Callable[..., Any] = VirtualWorld, **options: Any) -> Any:
    """The ranks from `first` on take so many seconds for a batch."""
    costs = Costs(compute=lambda peer, samples: times[peer - first], jitter=options.pop("jitter", 0.05), notice=0.5)
    return make(first + len(times), costs=costs, **options)


def efficiency(run: Run, times: Sequence[float]) -> float:
    """The fraction of the workers' summed speed that the last epoch has used."""
    return run.last["samples_per_second"] / sum(BATCH / seconds for seconds in times)


#: A function from the workers' times to a world, and options.
PATHS = {
    "messages": (world_of, {}),
    "shared memory": (partial(world_of, make=on_one_host), {}),
    "servers": (partial(world_of, first=3), {"n_servers": 3, "clip_norm": 1e6}),
    "sync_every": (world_of, {"sync_every": 2}),
    "teams": (lambda times: world_of([part for one in times for part in (0.1, one)]), {"n_processes": 2}),
    "codecs": (world_of, {"compress": "fp16", "compress_down": "fp16"}),
}


@pytest.mark.sampled(2)
@pytest.mark.parametrize("path", PATHS)
def test_each_sample_counts_once_and_nobody_holds_up_the_others(path: str) -> None:
    make_world, options = PATHS[path]
    run = count(make_world(MIXED), **options)
    check_each_sample_counts_once(run, 0.01 if path == "codecs" else 1e-9)
    assert efficiency(run, MIXED) > 0.7  # waiting for all would give 0.07
    assert set(run.delays) == {0}
    assert run.state["batches"] > sum(steps(run))


def test_the_log_names_the_slow_rank_whose_batches_go_to_the_others(caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.INFO, "nnlo"):
        run = count(world_of(ONE_SLOW, jitter=0.0))
    said = [record.message for record in caplog.records if "workers differ" in record.message]
    assert said == [
        "scale='auto': workers differ, from 1000.0 ms a batch to 4000.0 ms on rank 1: steps no longer wait for all"
    ]
    assert steps(run) == [14] * EPOCHS  # the fewest for 7 batches each
    assert run.last["seconds"] == pytest.approx(2 * 4 + 40, abs=0.1)
    assert run.last["ranks"]["1"]["updates"] == 0
    assert run.last["late"] <= 2 and run.last["late_samples"] == 0
    assert run.last["lr"] == pytest.approx(8 * BATCH)


def test_the_log_of_a_resumed_run_says_that_steps_still_do_not_wait(tmp_path: Path, caplog) -> None:
    options = {"batch": 6, "loss": "mae", "checkpoint": tmp_path, "restore": "auto"}
    nnlo.fit(Counting(), (X, Y), comm=world_of(ONE_SLOW), epochs=1, **options)
    with caplog.at_level(logging.INFO, "nnlo"):
        nnlo.fit(Counting(), (X, Y), comm=world_of(ONE_SLOW), epochs=2, **options)
    assert "scale='auto': workers differed before the checkpoint: steps do not wait for all" in caplog.messages


@pytest.mark.parametrize("verbose", [True, False])
def test_a_script_without_a_log_is_told_what_changes_its_results(verbose, caplog, capsys) -> None:
    with caplog.at_level(logging.WARNING, "nnlo"):
        nnlo.fit(Counting(), (X, Y), comm=world_of(ONE_SLOW), batch=6, loss="mae", epochs=1, verbose=verbose)
    shown = capsys.readouterr().err
    assert shown.count("nnlo: scale='auto': for 8 workers") == verbose
    assert shown.count("nnlo: scale='auto': workers differ") == verbose


@pytest.mark.sampled(1)
@pytest.mark.parametrize("make", [VirtualWorld, on_one_host])
def test_equal_workers_keep_the_bits_of_synchronous_steps(make: Callable[..., Any]) -> None:
    def train(**options: Any) -> Run:
        network = lambda: nn.Sequential(nn.Linear(8, 6), nn.BatchNorm1d(6), nn.Linear(6, 4))  # noqa: E731
        world = world_of([1.0] * 8, make=make, jitter=0.2)
        return train_here(world, Rows(*labelled(403), 4), Algo("adam", **options), network, epochs=2)

    states = [train().state, train(synchronous=True).state]
    assert same_bits(*({name: state[name] for name in state if name.endswith(("weight", "bias"))} for state in states))
    assert [state["1.num_batches_tracked"] for state in states] == [2 * 101, 2 * 13]  # each batch, or each step


def test_what_has_to_wait_for_all_still_does(tmp_path: Path) -> None:
    own_data = train_here(
        world_of(ONE_SLOW), Batches(cut(X, Y, [BATCH] * BATCHES)), Algo("sgd", loss="mae", metrics=()), Counting
    )
    for run in (
        own_data,
        count(world_of(ONE_SLOW), synchronous=True, epochs=1),
        count(world_of(ONE_SLOW), epochs=1, record=tmp_path / "record"),
        count(world_of((1, *ONE_SLOW[:4], 1, *ONE_SLOW[4:])), epochs=1, n_masters=3),
    ):
        assert steps(run) == [BATCHES // 8]


def test_a_step_goes_on_without_a_worker_that_stalls_and_uses_one_that_recovers() -> None:
    def compute(peer: int, samples: int) -> float:
        slow = 1 if world.now() < 14 else 2
        return 4.0 if peer == slow else 1.0

    world = VirtualWorld(9, costs=Costs(compute=compute), faults=[Fault(5, 8, FaultKind.STALL, 17.0)])
    run = count(world)
    check_each_sample_counts_once(run)
    assert run.last["seconds"] < 2 * 4 + EPOCHS * BATCHES / 6.5 + EPOCHS
    assert run.last["ranks"]["1"]["updates"] >= 13 and run.last["ranks"]["2"]["updates"] == 0
    assert sum(entry["ranks"].get("5", {}).get("late", 0) for entry in run.history["epochs"]) == 1


@pytest.mark.sampled(1)
@pytest.mark.parametrize("path", ["messages", "shared memory", "servers"])
@pytest.mark.parametrize("seed", range(2))
def test_lost_workers_and_checkpoints_lose_no_sample(path: str, seed: int, tmp_path: Path) -> None:
    chance = random.Random(seed)
    make_world, options = PATHS[path]
    first = options.get("n_servers", 1)
    faults = [Fault(first + worker, chance.randint(3, 7), FaultKind.DIE) for worker in chance.sample(range(6), 2)]
    options = {**options, "checkpoint": tmp_path, "restore": "auto", "checkpoint_every": "20s"}
    with pytest.raises(Preempted):
        count(make_world(MIXED, faults=faults), callbacks=[Told(chance.randint(200, 350))], **options)
    run = count(make_world(MIXED[::-1]), **options)
    check_each_sample_counts_once(run)
    assert len(run.history["lost"]) == 2
    assert efficiency(run, MIXED) > 0.3


def test_a_loss_that_is_noticed_after_the_last_step_is_counted_rightly_and_fails_nothing(caplog) -> None:
    costs = Costs(compute=lambda peer, samples: ONE_SLOW[peer - 1], notice=1000.0)
    run = count(VirtualWorld(9, costs=costs, faults=[Fault(2, 5, FaultKind.DIE)]), epochs=1, min_workers=8)
    assert run.last["seconds"] < 1000
    assert [message.split("; ")[-1] for message in caplog.messages if "is lost" in message] == ["workers left: 7"]


def test_a_run_that_resumes_with_more_workers_keeps_the_rate_of_a_whole_step(tmp_path: Path) -> None:
    def train(times: Sequence[float], epochs: int) -> torch.Tensor:
        model = Counting()
        options = {"optimizer": "sgd", "warmup": 0, "batch": BATCH, "loss": "mae", "epochs": epochs, "verbose": False}
        nnlo.fit(model, (X, Y), comm=world_of(times), checkpoint=tmp_path, restore="auto", **options)
        return model.state_dict()["w"]

    first = train(ONE_SLOW, 1)
    second = train(ONE_SLOW * 3, 2) - first
    assert second.mean() / first.mean() == pytest.approx(1 / 3, rel=0.15)  # as for equal workers: a third of the steps


def steps_until_unequal(times: Sequence[float], jitter: float, patience: Patience, steps: int) -> int | None:
    monitor = SpeedMonitor(patience)
    noise = np.random.default_rng(0).normal(1, jitter, (steps, len(times)))
    for step, factors in enumerate(noise, 1):
        for worker, seconds in enumerate(factors * times):
            monitor.record(worker, seconds)
        if monitor.compare(range(len(times))):
            return step
    return None


def test_speeds_differ_only_beyond_the_noise_and_the_patience() -> None:
    at_once = Patience(2, 0.0)
    assert steps_until_unequal([1] * 32, 0.1, at_once, 1000) is None
    assert steps_until_unequal([1] * 32, 0.2, at_once, 1000) is None
    assert steps_until_unequal([3] + [1] * 31, 0.1, at_once, 9) == 2
    assert steps_until_unequal([2] * 16 + [1] * 16, 0.1, at_once, 9) <= 3
    assert steps_until_unequal([1.4] + [1] * 31, 0.1, at_once, 9) <= 6
    assert steps_until_unequal([4] + [1] * 7, 0.0, Patience(5, 0.5), 99) == 5
    assert steps_until_unequal([0.04] + [0.01] * 7, 0.0, Patience(5, 0.5), 99) == 14


@pytest.mark.parametrize(
    ("times", "shares"),
    [
        ([1.0, 1.05, 0.95, 1.0], [1, 1, 1, 1]),
        ([1.0, 1.0, 1.0, 3.0], [1, 1, 1, 0]),
        ([1.0, *[3.0] * 7], [3, *[1] * 7]),
        ([1.0, *[6.0] * 7], [5, *[1] * 7]),
        ([1.0, *[1000.0] * 7], [1, *[0] * 7]),
    ],
)
def test_shares_follow_the_speeds(times: list[float], shares: list[int]) -> None:
    assert list(plan_step(dict(enumerate(times))).shares.values()) == shares
