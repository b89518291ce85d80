"""Optimizers with a closure, and the full batch, against plain torch loops."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.utils.data import DataLoader, TensorDataset

from nnlo.comm.costs import Fault, FaultInjected, FaultKind
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import OptionsError
from nnlo.experiments.results import RunResult, add_running_totals, with_plot_axes
from nnlo.roles.compute import repeating_engine
from tests.support.closures import WOLFE, Sam, Shards, X, Y, assert_same, fit, plain_loop
from tests.support.driving import write_h5


@pytest.mark.parametrize("optimizer", ["lbfgs", "sgd"])
def test_the_full_batch_keeps_the_default_rate_on_more_workers(optimizer: str) -> None:
    options = {"optimizer": optimizer, "optimizer_params": {"max_iter": 2} if optimizer == "lbfgs" else {}}
    assert_same(fit(3, **options)[0], fit(1, **options)[0])


@pytest.mark.parametrize(
    ("workers", "data", "optimizer"),
    [
        (4, (X, Y), WOLFE),  # three pieces: one worker has none
        (4, Shards("all"), WOLFE),
        (1, (X, Y), partial(torch.optim.LBFGS, lr=0.5, max_iter=3)),
        (2, (X, Y), Sam),
    ],
)
def test_the_full_batch_equals_a_plain_loop(workers: int, data: Any, optimizer: Any) -> None:
    weights, history = fit(workers, data, optimizer=optimizer)
    expected, losses = plain_loop(optimizer)
    assert_same(weights, expected)
    assert history["epochs"][0]["loss"] == pytest.approx(losses[0])
    assert history["epochs"][-1]["evaluations"] == len(losses)
    assert [entry["updates"] for entry in history["epochs"]] == [1, 1]


def test_any_optimizer_takes_the_full_batch() -> None:
    weights, history = fit(optimizer=torch.optim.Adam, epochs=None, rounds=2)
    assert_same(weights, plain_loop(torch.optim.Adam)[0])
    assert history["arguments"]["batch"] == "all"
    assert "evaluations" not in history["epochs"][-1]


def test_small_batches_and_a_round_with_nan() -> None:
    y = Y.clone()
    y[300] = torch.nan
    weights, history = fit(2, DataLoader(TensorDataset(X, y), 120), batch=None)
    assert_same(weights, plain_loop(batches=(slice(240), slice(480, None)))[0])
    assert history["epochs"][0]["refused_samples"] == 240


@pytest.mark.parametrize("kind", ["arrays", "files"])
def test_what_does_not_stay_in_memory_is_read_again(kind: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(repeating_engine, "KEPT_BYTES", 0)
    if kind == "files":
        write_h5(str(tmp_path / "all.h5"), features=X.numpy(), labels=Y.numpy())
        weights, _ = fit(1, tmp_path / "all.h5", shuffle_buffer=256)
    else:
        weights, _ = fit()
    assert_same(weights, plain_loop()[0])


@pytest.mark.parametrize("optimizer", [WOLFE, Sam])
def test_resumes_bit_for_bit(optimizer: Any, tmp_path: Path) -> None:
    fit(2, optimizer=optimizer, epochs=1, checkpoint=tmp_path)
    resumed, history = fit(2, optimizer=optimizer, restore=tmp_path)
    whole, expected = fit(2, optimizer=optimizer)
    assert torch.equal(resumed, whole)
    assert history["epochs"][-1]["evaluations"] == expected["epochs"][-1]["evaluations"]


def test_a_step_is_taken_again_without_a_worker_that_is_lost_in_it() -> None:
    world = VirtualWorld(4, faults=[Fault(2, 2, FaultKind.DIE)])
    assert_same(fit(3, comm=world)[0], plain_loop()[0])


def test_an_error_within_the_closure_ends_the_run() -> None:
    with pytest.raises(FaultInjected):
        fit(3, comm=VirtualWorld(4, faults=[Fault(2, 2, FaultKind.RAISE)]))


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"mode": "downpour", "batch": 10}, "needs a closure, does not work in this mode: leave out the mode"),
        ({"mode": "easgd", "batch": 10}, "give mode='allreduce'"),
        ({"mode": "downpour", "optimizer": "adam"}, "batch='all' does not work in this mode: leave out the mode"),
        ({"clip_norm": 1.0}, "does not work with `clip_norm`"),
        ({"optimizer_params": {"line_search_fn": "wolf"}}, "cannot step.*strong_wolfe"),
    ],
)
def test_what_cannot_work_is_refused(options: dict[str, Any], message: str) -> None:
    with pytest.raises(OptionsError, match=message):
        fit(2, **options)


def test_results_of_experiments_count_evaluations_or_else_steps() -> None:
    def last_point(optimizer: Any) -> Any:
        epochs = fit(optimizer=optimizer)[1]["epochs"]
        points = add_running_totals([{"samples": 1200}], epochs)
        return with_plot_axes(RunResult("run", {}, "done", 0.0, 1, points, epochs)).last

    assert last_point(WOLFE)["evaluations"] == len(plain_loop()[1])
    assert last_point("adam")["evaluations"] == 2
