"""Validation shares neither objects nor random numbers with training."""

import random
import threading

import numpy as np
import pytest
import torch
from torch import nn

from nnlo import Algo, MPIManager
from nnlo.comm.virtual import VirtualWorld
from nnlo.runtime.rng import has_random_draws, isolated_rng
from tests.support.jobs import Built, Rows

X = torch.randn(48, 4, generator=torch.Generator().manual_seed(0)).numpy()
DRAWS = {"torch": lambda: torch.randn(()).item(), "numpy": np.random.randn, "python": random.random}


class Noisy(nn.Linear):
    def __init__(self, draw):
        super().__init__(4, 4)
        self.draw = draw

    def forward(self, x):
        return super().forward(x + self.draw())


def train(draw, val_list=("all",), epochs=3, world=None, metrics=None, **options):
    algo = Algo(loss="mse", lr=0.05, metrics=metrics)
    val_list = val_list and list(val_list)
    builder = Built(lambda: Noisy(draw))
    manager = MPIManager(world, Rows(X, X, 4), algo, builder, epochs, ["all"], val_list, output=None, **options)
    history = manager.train()
    return manager.model.weight.tolist(), [entry.get("val_loss") for entry in history["epochs"]]


@pytest.mark.parametrize("name", DRAWS)
def test_a_stream_repeats_and_leaves_the_global_one_alone(name):
    draw = DRAWS[name]
    with isolated_rng(1):
        expected = [draw(), draw()]
    with isolated_rng(1):
        first = draw()
        assert has_random_draws(draw)
        assert not has_random_draws(lambda: None)
        assert [first, draw()] == expected


@pytest.mark.parametrize("name", DRAWS)
@pytest.mark.parametrize("ranks", [None, 2])
def test_training_draws_the_same_as_without_validation(name, ranks):
    def run(**options):
        return train(lambda: DRAWS[name](), world=ranks and VirtualWorld(ranks), **options)

    weights, losses = run()
    assert run() == (weights, losses)
    assert run(val_list=None)[0] == weights


def test_validation_draws_the_same_after_a_resume(tmp_path):
    draw = DRAWS["torch"]
    train(draw, epochs=1, checkpoint=str(tmp_path / "run"))
    assert train(draw, restore=str(tmp_path / "run")) == train(draw)


def test_one_process_never_runs_the_model_on_another_thread():
    threads = set()
    train(lambda: threads.add(threading.current_thread().name) or 0.0)
    assert threads == {threading.current_thread().name}


class ThreadCount:
    def __init__(self, can_be_copied):
        self.lock = None if can_be_copied else threading.Lock()
        self.threads = set()

    def __call__(self, output, labels):
        self.threads.add(threading.get_ident())
        return 0.0


@pytest.mark.parametrize("can_be_copied", [True, False])
def test_an_object_of_training_is_called_by_no_other_thread(can_be_copied):
    metric = ThreadCount(can_be_copied)
    train(lambda: 0.0, metrics=[metric])
    assert metric.threads == {threading.get_ident()}
