"""An `MPIManager` leaves the script's random generators as they were, and its training does not depend on them."""

from __future__ import annotations

import random
from contextlib import nullcontext

import numpy as np
import pytest
import torch
from torch import nn

import nnlo
from nnlo.comm.virtual.world import VirtualWorld
from tests.support.hdf5 import copy_file, write

X = np.random.default_rng(0).normal(size=(16, 4)).astype("f4")
Y = np.arange(16) % 2


def seed_script(seed):
    random.seed(seed)
    np.random.seed(seed)
    torch.manual_seed(seed)


def draw():
    return random.random(), np.random.random(), torch.rand(()).item()


class Builder(nnlo.ModelBuilder):
    def build_model(self):
        return nn.Sequential(nn.Dropout(), nn.Linear(4, 2))


class Failing(nnlo.Callback):
    def on_epoch_end(self, epoch, logs=None):
        raise RuntimeError("on purpose")


@pytest.fixture
def make_manager(tmp_path):
    files = [tmp_path / "a.h5"]
    write(files[0], features=X, labels=Y)
    val_files = [copy_file(files[0])]

    def make(comm=None, **options):
        algo = nnlo.Algo("sgd", loss="cross_entropy")
        return nnlo.MPIManager(comm, nnlo.H5Data(4), algo, Builder(), 1, files, val_files, output=None, **options)

    return make


@pytest.mark.parametrize("ranks", [1, 3])
@pytest.mark.parametrize("call", ["train", "evaluate", "rehearse", "check_data", "failing train"])
def test_the_script_draws_on_as_without_the_call(make_manager, call, ranks):
    seed_script(1)
    expected = draw()
    seed_script(1)
    fails = call.startswith("failing")
    manager = make_manager(VirtualWorld(ranks) if ranks > 1 else None, callbacks=[Failing()] if fails else [])
    with pytest.raises(Exception, match="on purpose") if fails else nullcontext():
        getattr(manager, call.split()[-1])()
    assert draw() == expected


def test_the_weights_do_not_depend_on_the_generators_of_the_script(make_manager):
    states = []
    for seed in (1, 2):
        seed_script(seed)
        manager = make_manager()
        manager.train()
        states.append(manager.model.state_dict())
    torch.testing.assert_close(*states, rtol=0, atol=0)
