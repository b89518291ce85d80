"""--aggregate K: the centre changes with every K-th update, by their mean, and each worker gets its reply at once."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from nnlo import Algo
from nnlo.comm.costs import Costs
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import OptionsError
from tests.support.dyadic import LR, integers, linear, one_process
from tests.support.jobs import Batch, Batches, Rows, Run, cut, on_one_host, same_bits, train_here

each_backend = pytest.mark.parametrize("direct", [False, True], ids=["messages", "shared"])


def run_of(workers: int, direct: bool, data: Any, settings: dict[str, Any], **options: Any) -> Run:
    """Worker i computes its j-th batch at j (1 + i / 1000) seconds: updates arrive in turn."""
    costs = Costs(compute=lambda peer, samples: 1 + peer / 1000)
    world = on_one_host(workers + 1, costs=costs) if direct else VirtualWorld(workers + 1, costs=costs)
    algo = Algo(**{"optimizer": "sgd", "lr": LR, "loss": "mse", "fused": False, **settings})
    return train_here(world, data, algo, linear, **options)


def softsync(batches: Sequence[Batch], workers: int, k: int, name: str, damped: bool) -> Tensor:
    """The weights after these batches, which the workers take in turn, by the equations of `nnlo.algos.downpour`."""
    module = linear()
    w = parameters_to_vector(module.parameters()).detach()
    optimizer = torch.optim.Adam([w]) if name == "adam" else torch.optim.SGD([w])
    pulled = [(w.clone(), 0)] * workers
    held = []
    steps = 0
    for number, (x, y) in enumerate(batches):
        weights, seen = pulled[number % workers]
        vector_to_parameters(weights, module.parameters())
        loss = nn.functional.mse_loss(module(torch.from_numpy(x)), torch.from_numpy(y))
        gradient = parameters_to_vector(torch.autograd.grad(loss, list(module.parameters())))
        held.append((gradient, len(y), len(y) / (steps - seen + 1 if damped else 1)))
        if len(held) == k or number == len(batches) - 1:
            weight = sum(c for _, _, c in held)
            w.grad = sum(c * g for g, _, c in held) / weight
            optimizer.param_groups[0]["lr"] = LR * len(held) / k * weight / sum(b for _, b, _ in held)
            optimizer.step()
            held = []
            steps += 1
        pulled[number % workers] = (w.clone(), steps)
    return w


@each_backend
@pytest.mark.parametrize(
    ("workers", "k", "name", "staleness"),
    [(4, 3, "sgd", "none"), (3, 5, "adam", "none"), (5, 2, "adam", "inverse-plus-one"), (2, 99, "sgd", "none")],
)
def test_steps_follow_the_equations(workers: int, k: int, name: str, staleness: str, direct: bool) -> None:
    sizes = [4, 2, 3] * 7 + [4, 1]
    batches = cut(*integers(sum(sizes)), sizes)
    run = run_of(workers, direct, Batches(batches), {"optimizer": name, "aggregate": k, "staleness": staleness})
    expected = softsync(batches, workers, k, name, staleness != "none")
    torch.testing.assert_close(parameters_to_vector(run.model.parameters()), expected, rtol=0, atol=1e-13)
    assert run.delays == [min(number, workers - 1) for number in range(len(sizes))]
    assert run.last["seconds"] < len(sizes) // workers + 1.5  # nobody has waited


@each_backend
def test_one_worker_accumulates_gradients(direct: bool) -> None:
    x, y = integers(48)
    run = run_of(1, direct, Batches(cut(x, y, [4] * 12)), {"aggregate": 4})
    assert same_bits(run.state, one_process(cut(x, y, [16] * 3)).state_dict())


def test_the_last_validation_sees_the_partial_sum() -> None:
    x, y = integers(20)
    run = run_of(2, False, Rows(x, y, 4), {"aggregate": 8}, val=Rows(x, y, 20))
    loss = nn.functional.mse_loss(run.model(torch.from_numpy(x)), torch.from_numpy(y))
    assert run.last["val_loss"] == pytest.approx(loss.item())
    assert run.last["val_loss"] < run.last["loss"]


def test_an_aggregators_message_counts_as_its_updates() -> None:
    x, y = integers(64)
    algo = Algo("sgd", lr=LR, loss="mse", aggregate=4, fused=False)
    run = train_here(VirtualWorld(7), Batches(cut(x, y, [4] * 4)), algo, linear, num_masters=3)
    assert same_bits(run.state, one_process(cut(x, y, [16])).state_dict())


@each_backend
@pytest.mark.parametrize("k", [3, 1])
def test_a_checkpoint_keeps_the_partial_sum(k: int, direct: bool, tmp_path: Path) -> None:
    """The first epoch ends with two updates in the sum; a run without --aggregate applies them at once."""
    x, y = integers(20)
    batches = cut(x, y, [4] * 5)
    whole = run_of(1, direct, Batches(batches), {"aggregate": 3}, epochs=2, checkpoint=tmp_path, checkpoint_interval=1)
    first = min(path for path in tmp_path.iterdir() if path.is_dir())
    resumed = run_of(1, direct, Batches(batches), {"aggregate": k}, epochs=2, restore=first)
    expected = whole.model if k == 3 else one_process([*cut(x, y, [12, 8]), *batches])
    torch.testing.assert_close(resumed.state, expected.state_dict(), rtol=0, atol=0 if k == 3 else 1e-14)


@pytest.mark.parametrize("other", ["synchronous", "hogwild"])
def test_modes_without_late_updates_at_a_master_refuse_it(other: str) -> None:
    with pytest.raises(OptionsError, match=f"(?=.*--aggregate)(?=.*--{other})"):
        Algo(aggregate=2, **{other: True})
