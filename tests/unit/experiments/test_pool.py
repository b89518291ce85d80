"""Runs of an experiment that other processes train."""

from __future__ import annotations

import multiprocessing
import os
import pickle
import time
from collections import deque
from concurrent.futures import Future
from pathlib import Path
from typing import Any

import pytest

from nnlo.cli.experiment import ExperimentArguments, train_run_by_name
from nnlo.drivers import ExperimentDriver
from nnlo.experiments import runner
from nnlo.experiments.results import RunResult
from nnlo.experiments.runner import RunOutput, RunPool
from nnlo.experiments.runs import RunSpec

LONG = 60.0


def train(name: str) -> RunOutput:
    """What stands for a training: the result tells which process did it."""
    if name == "deadly":
        os._exit(1)
    if name == "long":
        time.sleep(LONG)
    return RunResult(name, {"pid": os.getpid()}, "done", 1.0, 2, [], []), None


def runs(*names: str) -> deque[RunSpec]:
    return deque(RunSpec(name, {}, ("runs", number)) for number, name in enumerate(names))


@pytest.fixture
def kept() -> dict[str, RunResult]:
    return {}


@pytest.fixture(autouse=True)
def _quick(monkeypatch: pytest.MonkeyPatch) -> None:
    """Processes start at once, and need not import anything."""
    monkeypatch.setattr(runner, "START_DELAY_SECONDS", 0.0)
    monkeypatch.setattr(runner, "SPAWN_CONTEXT", multiprocessing.get_context("fork"))


def make_pool(left: deque[RunSpec], kept: dict[str, RunResult]) -> RunPool:
    return RunPool(1, left, train, lambda one, result, batches: kept.update({one.name: result}))


@pytest.mark.sampled(1)
@pytest.mark.parametrize("way", ["fork", "spawn"])
@pytest.mark.slow
def test_another_process_takes_runs(way: str, kept: dict[str, RunResult], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runner, "SPAWN_CONTEXT", multiprocessing.get_context(way))
    left = runs("a", "b", "c")
    with make_pool(left, kept):
        while left:
            time.sleep(0.01)
    assert list(kept) == ["a", "b", "c"]
    assert len({result.options["pid"] for result in kept.values()} - {os.getpid()}) == 1


def test_a_process_that_dies_costs_its_run_alone(kept: dict[str, RunResult]) -> None:
    left = runs("a", "deadly", "b")
    with make_pool(left, kept):
        while "deadly" not in kept:
            time.sleep(0.01)
        assert [one.name for one in left] == ["b"] and kept["a"].is_complete
    assert kept["deadly"].outcome.startswith("failed: its process has ended too early")


def test_a_short_experiment_starts_no_process(kept: dict[str, RunResult], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runner, "START_DELAY_SECONDS", 60.0)
    monkeypatch.delattr(runner, "SPAWN_CONTEXT")
    began = time.monotonic()
    with make_pool(runs(), kept):
        pass
    assert time.monotonic() - began < runner.START_DELAY_SECONDS


@pytest.mark.parametrize("waits", [False, True], ids=["while it trains", "while it waits"])
def test_an_interrupt_ends_the_others(waits: bool, kept: dict[str, RunResult], monkeypatch: pytest.MonkeyPatch) -> None:
    left, began = runs("a", "long", "b"), time.monotonic()
    if waits:
        monkeypatch.setattr(Future, "result", interrupted)
    with pytest.raises(KeyboardInterrupt), make_pool(left, kept):
        while len(left) > 1:
            time.sleep(0.01)
        if not waits:
            interrupted()
    assert time.monotonic() - began < LONG and not left
    assert list(kept) == ["a"]


def interrupted(*_: Any) -> None:
    raise KeyboardInterrupt


def test_an_error_in_keeping_a_result_is_raised() -> None:
    def keep(*_: Any) -> None:
        raise OSError("disk full")

    left = runs("a")
    with pytest.raises(OSError, match="disk full"), RunPool(1, left, train, keep):
        while left:
            time.sleep(0.01)


@pytest.mark.slow
def test_a_run_by_itself_is_that_of_the_experiment(tmp_path: Path) -> None:
    """The result travels between processes, with the metrics of each batch."""
    path = tmp_path / "small.yaml"
    path.write_text(
        "experiment: {workers: 2, model: mlp, epochs: 1, lr: 0.1, optimizer: sgd, keep_batches: true, batch: 100}\n"
        "runs: [{name: a, mode: downpour, momentum: [0.0, 0.5]}]"
    )
    asked = ExperimentArguments(file=path, virtual=True, folder=tmp_path)
    result, batches = pickle.loads(pickle.dumps(train_run_by_name(asked, "a momentum=0.5")))
    ExperimentDriver.experiment([str(path), "--virtual", "--folder", str(tmp_path), "--processes", "1"])
    (folder,) = tmp_path.glob("*_small")
    written = folder / "runs" / "a_momentum=0.5.json"
    result.write(tmp_path / "alone.json")
    assert (tmp_path / "alone.json").read_text() == written.read_text()
    batches.write(tmp_path / "alone.safetensors")
    assert (tmp_path / "alone.safetensors").read_bytes() == written.with_suffix(".safetensors").read_bytes()
