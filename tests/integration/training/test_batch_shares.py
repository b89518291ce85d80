"""Unequal shares of split batches change the time of a training, and not its result."""

import logging

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import nnlo
from nnlo.comm.costs import Costs, Fault, FaultKind
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import OptionsError
from tests.support.random_shares import shares_at_random
from tests.support.split_cases import FIXED, FORMS, Case, assert_same_training, assert_same_weights

X = torch.randn(400, 4, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
DATA = TensorDataset(X, X[:, :3].argmax(1))
SLOW_SECOND = Costs(compute=lambda peer, samples: samples * (0.03 if peer == 2 else 0.01))


def fit(world, **changes):
    torch.manual_seed(0)
    model = nn.Linear(4, 3).double()
    options = {"optimizer": "sgd", "lr": 0.1, "epochs": 1, "split_batches": True, "verbose": False}
    history = nnlo.fit(model, DataLoader(DATA, 40), comm=world, **options | changes)
    return model.state_dict(), history


def list_samples(history):
    return [worker["samples"] for worker in history["epochs"][-1]["ranks"].values()]


def list_shares(history):
    return [entry["shares"] for entry in history["batch_shares"]]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("seed", range(len(FORMS)))
def test_shares_that_change_at_random_are_one_process(seed, tmp_path):
    case = Case(seed, tmp_path)
    case.write_file()
    with shares_at_random(seed):
        options = case.interrupt(VirtualWorld(3), batch_shares="auto")
        world = VirtualWorld(5, costs=Costs(compute=1e-3, notice=0.02), faults=[Fault(1 + seed % 4, 1, FaultKind.DIE)])
        result = case.fit(world, batch_shares="auto", **options)
    assert result[1]["restored"] and result[1]["lost"]
    assert_same_training(result, case.fit(None))
    if case.form in FIXED:
        assert_same_weights(result[0], case.train_plainly())


def test_fixed_shares_repeat_bit_for_bit():
    weights, history = fit(VirtualWorld(5), batch_shares=[3, 3, 2, 2])
    assert list_samples(history) == [120, 120, 80, 80]
    assert_same_training((weights, history), fit(None))
    again, _ = fit(VirtualWorld(5, costs=SLOW_SECOND), batch_shares="3,3,2,2")
    torch.testing.assert_close(again, weights, rtol=0, atol=0)


def test_automatic_shares_follow_the_speeds(caplog):
    with caplog.at_level(logging.INFO, "nnlo"):
        _, history = fit(VirtualWorld(5, costs=SLOW_SECOND), batch_shares="auto", epochs=3)
    assert history["batch_shares"] == [{"samples": 0, "shares": [1] * 4}, {"samples": 480, "shares": [12, 4, 12, 12]}]
    assert "batch shares after 480 samples: 12,4,12,12" in caplog.text
    first, _, last = (entry["samples_per_second"] for entry in history["epochs"])
    assert last / first == pytest.approx(2.5, rel=0.02)


@pytest.mark.parametrize(("shares", "samples"), [("auto", [90, 310]), ([3, 1, 3], [100, 300])])
def test_proportions_outlast_a_lost_worker(shares, samples):
    world = VirtualWorld(4, costs=SLOW_SECOND, faults=[Fault(1, 18, FaultKind.DIE)])
    _, history = fit(world, batch_shares=shares, epochs=3)
    assert list_samples(history) == samples
    *_, before, after = list_shares(history)
    assert after == before[1:]


def test_a_resume_at_another_size_takes_equal_shares(tmp_path, caplog):
    fit(VirtualWorld(4), batch_shares=[2, 1, 1], checkpoint=tmp_path)
    _, history = fit(VirtualWorld(3), batch_shares=[2, 1, 1], restore=tmp_path, epochs=2)
    assert "3 shares for 2 workers: the run resumes with equal shares" in caplog.text
    assert list_shares(history) == [[2, 1, 1], [1, 1]]
    assert list_samples(history) == [200, 200]


def test_a_manager_takes_shares():
    class Builder(nnlo.ModelBuilder):
        def build_model(self):
            return nn.Linear(4, 3).double()

    options = {"split_batches": True, "batch_shares": [3, 1], "output": None}
    manager = nnlo.MPIManager(
        VirtualWorld(3), DataLoader(DATA, 40), nnlo.Algo("sgd"), Builder(), 1, None, None, **options
    )
    assert list_samples(manager.train()) == [300, 100]


def test_the_model_is_not_tried_on_an_equal_part():
    sizes = set()

    def step(model, batch):
        sizes.add(len(batch[0]))
        return nn.functional.cross_entropy(model(batch[0]), batch[1])

    fit(VirtualWorld(3), batch_shares=[3, 1], step=step)
    assert {size for size in sizes if size >= 10} == {10, 30}


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"batch_shares": [1, 2, 3]}, "3 shares for 2 workers"),
        ({"batch_shares": [1, 2], "split_batches": False}, "mode=.split."),
        ({"batch_shares": "auto", "deterministic": True}, "depends on timing"),
        *(({"batch_shares": shares}, "whole numbers") for shares in ([], [0, 1], [-1, 1], [0.5, 0.5], "fast")),
    ],
)
def test_wrong_shares_are_refused(options, text):
    with pytest.raises(OptionsError, match=f"batch_shares.*{text}"):
        fit(VirtualWorld(3), **options)
