"""Loaders whose order depends on their earlier passes, and trainings that are interrupted and resumed."""

import os
from itertools import count

import numpy as np
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import nnlo
from nnlo.errors import Preempted
from tests.support.stateful_generators import Interrupter, record_warnings

SAMPLES = 48
BATCH = 6
X = torch.cos(torch.arange(SAMPLES * 3.0, dtype=torch.float64)).reshape(SAMPLES, 3)
Y = torch.arange(SAMPLES) % 3
OTHER_ORDER = "another order in epoch 3"
_SEEDS = count()


def make_batches(seed):
    order = torch.from_numpy(np.random.default_rng(seed).permutation(SAMPLES))
    return [(X[rows], Y[rows]) for rows in order.split(BATCH)]


class Counting:
    """Shuffles by the number of its finished passes, which a new object does not know."""

    def __init__(self, seed=0):
        self.seed = seed
        self.passes = 0

    def __iter__(self):
        yield from make_batches([self.seed, self.passes])
        self.passes += 1


class Stateful(Counting):
    def state_dict(self):
        return {"seed": self.seed, "passes": self.passes}

    def load_state_dict(self, state):
        vars(self).update(state)


class Positioned:
    """Its state after a pass is the end of that pass, so the first pass after loading is empty."""

    def __init__(self):
        self.passes = 0
        self.position = 0
        self.is_loaded = False

    def __iter__(self):
        if not self.is_loaded:
            self.passes += 1
            self.position = 0
        self.is_loaded = False
        for batch in make_batches(self.passes)[self.position :]:
            self.position += 1
            yield batch

    def state_dict(self):
        return {"passes": self.passes, "position": self.position}

    def load_state_dict(self, state):
        vars(self).update(state, is_loaded=True)


class Unsavable(Stateful):
    def state_dict(self):
        return {"file": os}


class Refusing(Stateful):
    def load_state_dict(self, state):
        if state["passes"] != self.passes:
            raise ValueError("another state")


class ByEpoch:
    epoch = 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __iter__(self):
        return iter(make_batches(self.epoch))


class WithGenerator:
    def __init__(self):
        self.rng = np.random.default_rng(0)

    def __iter__(self):
        return iter(make_batches(self.rng))


class Sampler:
    """Its first epoch is the same for each seed, so no sample that is read before training shows the seed."""

    def __init__(self, seed):
        self.seed = seed

    def set_epoch(self, epoch):
        self.rng = np.random.default_rng([self.seed * epoch, epoch])

    def __iter__(self):
        return iter(self.rng.permutation(SAMPLES).tolist())

    def __len__(self):
        return SAMPLES


def make_sampled(seed=0):
    return DataLoader(TensorDataset(X, Y), BATCH, sampler=Sampler(seed))


def make_unseeded():
    """Each loader has another seed, which is the same on all ranks."""
    return make_sampled(next(_SEEDS))


def make_torchdata(**options):
    from torchdata.stateful_dataloader import StatefulDataLoader

    torch.manual_seed(0)
    return StatefulDataLoader(TensorDataset(X, Y), BATCH, shuffle=True, **options)


#: Those that resume exactly.
EXACT = {make.__name__: make for make in (Stateful, Positioned, ByEpoch, WithGenerator, make_sampled)}


def train(comm, loader, **options):
    """Returns the weights."""
    torch.manual_seed(0)
    model = nn.Linear(3, 3, dtype=torch.float64)
    defaults = {"loss": "cross_entropy", "optimizer": "sgd", "lr": 0.5, "epochs": 4, "seed": 4, "device": "cpu"}
    nnlo.fit(model, loader, comm=comm, verbose=False, **defaults | options)
    return model.weight.detach()


def interrupt(comm, loader, folder, samples, **options):
    """Leave a checkpoint from after that many samples."""
    try:
        train(comm, loader, checkpoint=folder / "checkpoint", callbacks=[Interrupter(samples)], **options)
    except Preempted:
        return
    raise AssertionError("the training was not interrupted")


def resume(comm, loader, folder, **options):
    """Returns the weights, and this rank's warnings."""
    with record_warnings() as texts:
        weights = train(comm, loader, checkpoint=folder / "checkpoint", restore="auto", **options)
    return weights, texts
