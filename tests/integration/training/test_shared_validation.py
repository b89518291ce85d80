"""Workers share a validation that holds training up; metrics and weights keep their bits."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import Tensor, nn

from nnlo import Algo, Callback, get_worker_info
from nnlo.comm.costs import Costs
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import DataError, Preempted
from nnlo.validation import sharing
from nnlo.validation.assistant import PieceScorer
from tests.support.jobs import Batches, Rows, Run, cut, labelled, on_one_host, same_bits, train_here

COSTS = Costs(compute=1e-3, offload=1e-3, notice=0.01)
VAL = labelled(6000, seed=1)  # 24 batches, the last of them short


def network() -> nn.Module:
    return nn.Sequential(nn.Linear(8, 16), nn.BatchNorm1d(16), nn.Dropout(0.2), nn.Linear(16, 4))


def train(world: VirtualWorld | None = None, algo: Algo | None = None, make: Any = network, **options: Any) -> Run:
    options = {"epochs": 2, "val_batch": 256, "val": Rows(*VAL, 8), **options}
    world = world or VirtualWorld(3, costs=COSTS)
    return train_here(world, Rows(*labelled(48), 8), algo or Algo("sgd", mode="allreduce"), make, **options)


def synchronous() -> Algo:
    return Algo("sgd", synchronous=True)


def metrics_of(run: Run) -> list[dict[str, Any]]:
    return [{name: value for name, value in entry.items() if name != "seconds"} for entry in run.history["validations"]]


def time_ratio(monkeypatch: pytest.MonkeyPatch, run: Callable[[], Run]) -> float:
    """The time with sharing over that without, after checking that nothing else differs."""
    shared = run()
    with monkeypatch.context() as patch:
        patch.setattr(sharing, "MIN_BATCHES", 10**9)
        alone = run()
    assert metrics_of(shared) == metrics_of(alone)
    assert same_bits(shared.state, alone.state)
    return float(shared.history["seconds"] / alone.history["seconds"])


@pytest.fixture
def requests(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The number of batches in each request that a worker gets; 0 for an invitation."""
    counts: list[int] = []
    answer = PieceScorer.answer
    monkeypatch.setattr(PieceScorer, "answer", lambda *args: counts.append(args[1].count) or answer(*args))
    return counts


PATHS = {
    "collective": lambda: train(),
    "messages": lambda: train(algo=synchronous()),
    "shared memory": lambda: train(on_one_host(3, costs=COSTS), synchronous()),
    "asynchronous": lambda: train(on_one_host(2, costs=COSTS), Algo("sgd")),
    "pipeline": lambda: train(VirtualWorld(2, costs=COSTS), Algo("sgd", pipeline=True)),
    "aggregator": lambda: train(VirtualWorld(4, costs=COSTS), synchronous(), num_masters=2),
    "teams": lambda: train(VirtualWorld(5, costs=COSTS), num_processes=2),
}


@pytest.mark.sampled(3)
@pytest.mark.parametrize("path", PATHS)
def test_workers_share_it_on_every_path(path: str, monkeypatch: pytest.MonkeyPatch) -> None:
    assert time_ratio(monkeypatch, PATHS[path]) < (0.65 if path in ("asynchronous", "pipeline") else 0.5)


@pytest.mark.slow
def test_the_weights_of_all_nodes_of_a_graph_are_shared(monkeypatch: pytest.MonkeyPatch, requests: list[int]) -> None:
    """The virtual clock charges a single pass for a validation that cannot be shared, and here there are three."""
    assert time_ratio(monkeypatch, lambda: train(algo=Algo("sgd", mode="dsgd"))) < 3 * 0.5
    assert requests.count(0) == 2 * 3 * 2  # epochs, passes, workers


def test_the_result_is_that_of_a_plain_loop(requests: list[int]) -> None:
    run = train()
    x, y = map(torch.from_numpy, VAL)
    with torch.no_grad():
        batches = zip(x.split(256), y.split(256), strict=True)
        total = 0.0
        for inputs, labels in batches:
            total += F.cross_entropy(run.model.eval()(inputs), labels).item() * len(labels)
    assert sum(requests) > 20
    assert run.last["val_loss"] == total / len(y)


class Sequential:
    """A metric of the whole data set that depends on the order of the batches."""

    def reset(self) -> None:
        self.value = 0.0

    def update(self, output: Tensor, labels: Tensor) -> None:
        self.value = 0.9 * self.value + float(output.sum() + labels.sum())

    def compute(self) -> float:
        return self.value


def step_with_numbers(model: nn.Module, batch: Any) -> dict[str, Any]:
    output = model(batch[0])
    numbers = {"third": float(output.mean()) / 3, "samples": 1 + int(batch[1].sum())}
    return {"loss": F.cross_entropy(output, batch[1]), "output": output, "labels": batch[1], **numbers}


def allreduce(**options: Any) -> Algo:
    return Algo("sgd", mode="allreduce", **options)


RESULTS = {
    "metrics": lambda: train(algo=allreduce(metrics=["auc", "f1", Sequential(), lambda output, _: output.std()])),
    "weights": lambda: train(algo=allreduce(metrics=["acc", "f1"], loss=nn.CrossEntropyLoss(torch.arange(1.0, 5)))),
    "step": lambda: train(algo=allreduce(validation_step=step_with_numbers)),
    "ema": lambda: train(ema=0.9),
    "plateau": lambda: train(schedule="plateau"),
    "training set": lambda: train(model_accuracy=True),
}


@pytest.mark.sampled(2)
@pytest.mark.parametrize("kind", RESULTS)
def test_all_kinds_of_results_keep_their_bits(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    assert time_ratio(monkeypatch, RESULTS[kind]) < 0.5


class Noisy(nn.Linear):
    def forward(self, x: Tensor) -> Tensor:
        return super().forward(x + torch.randn_like(x))


class Collecting(nn.Linear):
    """Keeps something of every batch, for a callback to read."""

    seen: list[int]

    def forward(self, x: Tensor) -> Tensor:
        vars(self).setdefault("seen", []).append(len(x))
        return super().forward(x)


@pytest.mark.parametrize(
    "options",
    [
        {"world": lambda: VirtualWorld(3, costs=Costs(compute=1.0, offload=1e-5))},
        {"make": lambda: lambda: Noisy(8, 4)},
        {"make": lambda: lambda: Collecting(8, 4)},
        {"val": lambda: Batches(cut(*VAL, [500] * 12))},
    ],
    ids=["short", "random", "collecting", "generator"],
)
def test_some_validations_stay_with_rank_0(options: dict[str, Any], requests: list[int]) -> None:
    assert len(train(**{name: make() for name, make in options.items()}).history["validations"]) == 2
    assert not requests


class Warming(nn.Linear):
    """Training changes a plain attribute after the probes, which rank 0 never learns."""

    scale = 1.0

    def forward(self, x: Tensor) -> Tensor:
        if self.training and (info := get_worker_info()) and info.step:
            self.scale += 0.1
        return self.scale * super().forward(x)


def test_a_worker_whose_model_differs_gets_no_piece(monkeypatch: pytest.MonkeyPatch, requests: list[int]) -> None:
    time_ratio(monkeypatch, lambda: train(make=lambda: Warming(8, 4)))
    assert requests == [0, 0]


def test_a_step_may_name_the_model_of_its_rank(monkeypatch: pytest.MonkeyPatch, requests: list[int]) -> None:
    def run() -> Run:
        world = VirtualWorld(3, costs=COSTS)
        models: dict[int | None, nn.Module] = {}

        def make() -> nn.Module:
            return models.setdefault(world._random._current, network())

        def step(_: nn.Module, batch: Any) -> Tensor:
            return F.cross_entropy(models[world._random._current](batch[0]), batch[1])

        return train(world, Algo("sgd", mode="allreduce", validation_step=step), make)

    time_ratio(monkeypatch, run)
    assert sum(requests) > 0


@pytest.mark.parametrize("mode", ["allreduce", "downpour"])
@pytest.mark.parametrize("fault", ["dies", "fails"])
def test_a_piece_that_never_comes_hangs_nothing(mode: str, fault: str, monkeypatch: pytest.MonkeyPatch) -> None:
    expected = metrics_of(train(algo=Algo("sgd", mode=mode)))
    world = VirtualWorld(3, costs=COSTS)
    compute = PieceScorer._compute
    struck = []

    def strike(scorer: PieceScorer, request: Any, *args: Any) -> None:
        if request.count and not struck:
            struck.append(world._random._current)
            if fault == "fails":
                raise OSError("the disk is gone")
            world.die(world.processes[struck[0]])
        compute(scorer, request, *args)

    monkeypatch.setattr(PieceScorer, "_compute", strike)
    run = train(world, Algo("sgd", mode=mode))
    assert struck
    assert metrics_of(run) == expected


class Signal(Callback):
    """The job is told to leave while the second epoch waits for the validation of the first."""

    def __init__(self, world: VirtualWorld) -> None:
        self.world = world

    def on_train_begin(self, logs: dict[str, Any]) -> None:
        self.world.at(1.2, lambda: setattr(self.manager.signals, "caught", "SIGUSR1"))


@pytest.mark.slow
def test_it_can_be_preempted(tmp_path: Path, requests: list[int]) -> None:
    world = VirtualWorld(3, costs=COSTS)
    options = {"algo": synchronous(), "epochs": 3}
    with pytest.raises(Preempted):
        train(world, checkpoint=tmp_path, callbacks=[Signal(world)], **options)
    assert any(requests)
    resumed = train(checkpoint=tmp_path, restore="auto", **options)
    assert metrics_of(resumed) == metrics_of(train(**options))


def test_files_that_only_rank_0_has_stay_with_it(requests: list[int]) -> None:
    class Local(Rows):
        readers = (0,)

        def load_data(self, file: str) -> tuple[np.ndarray[Any, Any], np.ndarray[Any, Any]]:
            if world._random._current not in self.readers:
                raise FileNotFoundError(2, "No such file or directory")
            return super().load_data(file)

    world = VirtualWorld(3, costs=COSTS)
    run = train(world, val=Local(*VAL, 8))
    assert not requests
    assert metrics_of(run) == metrics_of(train())
    Local.readers = ()
    with pytest.raises(DataError, match="No such file"):
        train(world, val=Local(*VAL, 8))
