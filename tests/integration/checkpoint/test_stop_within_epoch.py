"""A run that has stopped within an epoch trains, after a resume, on the batches whose updates the stop has dropped."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from nnlo.comm.costs import Costs
from nnlo.comm.virtual import VirtualWorld
from tests.support.jobs import Rows, Run, labelled, on_one_host, same_bits, train_here
from tests.support.resuming import BATCH, SAMPLES, algo_of, network, sgd
from tests.support.stops import StopAtValidation

#: The ranks, whether they share the centre weights, and the options of layouts whose result is repeatable.
EXACT = {
    "synchronous, shared": (3, True, sgd(synchronous=True)),
    "sign, shared": (3, True, {"mode": "sign"}),
    "pipeline": (2, False, sgd(pipeline=True)),
    "pipeline, compressed": (2, False, sgd(pipeline=True, compress="topk:ratio=0.3", compress_down="fp16")),
    "pipeline, synchronous": (4, False, sgd(pipeline=True, synchronous=True)),
    "gem": (2, False, {"mode": "gem", "sync_every": 2}),
    "gem, shared": (2, True, {"mode": "gem", "sync_every": 2}),
    "easgd, compressed": (3, False, {"mode": "easgd", "synchronous": True, "compress": "fp16"}),
}
#: The same, and the manager's options, for layouts that always have updates under way.
UNDER_WAY: dict[str, tuple[int, bool, dict[str, Any], dict[str, Any]]] = {
    "asynchronous": (4, False, sgd(), {}),
    "shared": (4, True, sgd(), {}),
    "pipeline": (4, False, sgd(pipeline=True), {}),
    "easgd": (4, False, {"mode": "easgd"}, {}),
    "gem": (4, False, {"mode": "gem"}, {}),
    "backup workers": (4, False, sgd(synchronous=True, backup_workers=1), {}),
    "aggregators": (7, False, sgd(), {"num_masters": 2}),
    "aggregators, pipeline": (7, False, sgd(synchronous=True, pipeline=True), {"num_masters": 2}),
    "servers": (5, False, sgd(), {"num_servers": 2}),
}


def learn(ranks: int, is_shared: bool, algo: dict[str, Any], epochs: int = 2, **options: Any) -> Run:
    costs = Costs(compute=1e-3)
    world = on_one_host(ranks, costs=costs) if is_shared else VirtualWorld(ranks, costs=costs)
    data, val = Rows(*labelled(SAMPLES), BATCH), Rows(*labelled(16, seed=1), BATCH)
    return train_here(world, data, algo_of({**algo, "validate_every": 4}), network, epochs=epochs, val=val, **options)


def stop_by(cause: str) -> dict[str, Any]:
    return {"callbacks": [StopAtValidation()]} if cause == "callback" else {"target_metric": "val_loss,<,100"}


@pytest.mark.sampled(4)
@pytest.mark.parametrize("layout", EXACT)
def test_a_resume_after_a_stop_gives_the_same_bits(layout: str, tmp_path: Path) -> None:
    stopped = learn(*EXACT[layout], checkpoint=tmp_path, **stop_by("callback"))
    assert stopped.last["samples"] < SAMPLES
    resumed = learn(*EXACT[layout], checkpoint=tmp_path, restore="auto")
    assert same_bits(resumed.state, learn(*EXACT[layout]).state)


@pytest.mark.parametrize("layout", ["synchronous, shared", "pipeline", "pipeline, synchronous", "gem"])
def test_more_rounds_give_the_same_bits(layout: str, tmp_path: Path) -> None:
    learn(*EXACT[layout], checkpoint=tmp_path, rounds=3)
    resumed = learn(*EXACT[layout], checkpoint=tmp_path, restore="auto", rounds=9)
    assert same_bits(resumed.state, learn(*EXACT[layout], rounds=9).state)


@pytest.mark.parametrize("layout", ["pipeline", "pipeline, compressed", "pipeline, synchronous"])
def test_more_epochs_of_a_finished_pipeline_give_the_same_bits(layout: str, tmp_path: Path) -> None:
    learn(*EXACT[layout], epochs=1, checkpoint=tmp_path)
    resumed = learn(*EXACT[layout], checkpoint=tmp_path, restore="auto")
    assert same_bits(resumed.state, learn(*EXACT[layout]).state)


@pytest.mark.sampled(4)
@pytest.mark.parametrize("cause", ["callback", "target"])
@pytest.mark.parametrize("layout", UNDER_WAY)
def test_updates_under_way_are_trained_after_the_resume(layout: str, cause: str, tmp_path: Path) -> None:
    *arguments, options = UNDER_WAY[layout]
    stopped = learn(*arguments, checkpoint=tmp_path, **stop_by(cause), **options)
    assert stopped.history["outcome"] == "stopped"
    resumed = learn(*arguments, checkpoint=tmp_path, restore="auto", **options)
    assert resumed.last["samples"] == 2 * SAMPLES


@pytest.mark.parametrize("ranks", [3, 5])
def test_an_unsent_update_is_computed_anew_by_another_number_of_workers(ranks: int, tmp_path: Path) -> None:
    learn(*EXACT["pipeline, synchronous"], checkpoint=tmp_path, **stop_by("callback"))
    resumed = learn(ranks, False, sgd(synchronous=True, pipeline=True), checkpoint=tmp_path, restore="auto")
    assert resumed.last["samples"] == 2 * SAMPLES
