"""Plain training loops with `nnlo.init`, and the same without it."""

from __future__ import annotations

import copy
import time
from contextlib import contextmanager, suppress
from unittest import mock

import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import nnlo
from nnlo.logs import LOG


def dataset(samples=45):
    """Features, labels and the numbers of the samples."""
    x = torch.randn(samples, 6, generator=torch.Generator().manual_seed(1))
    return TensorDataset(x, x[:, :3].argmax(1), torch.arange(samples))


def network(*layers):
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(6, 8), *layers, nn.Tanh(), nn.Linear(8, 3))


def classify(model, batch):
    return F.cross_entropy(model(batch[0]), batch[1])


def momentum_sgd(model):
    return torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)


def adamw(model):
    return torch.optim.AdamW(model.parameters(), lr=0.01)


def plain_sgd(model):
    return torch.optim.SGD(model.parameters(), lr=0.1)


def halving(optimizer):
    return torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)


@contextmanager
def running(comm=None, **options):
    """A run after which all ranks can go on: also a server, which leaves the `with` statement in `prepare`."""
    run = nnlo.init(comm=comm, **{"verbose": False, **options})
    with suppress(SystemExit):
        with run:
            yield run
        run._disconnect()


class Alone:
    """Stands for a `Run` in a loop without nnlo."""

    worker = 0
    num_workers = 1
    device = "cpu"

    def prepare(self, *objects, **declarations):
        return objects if len(objects) > 1 else objects[0]

    def epochs(self, count, finish=True):
        return range(count)

    steps = epochs

    def backward(self, loss, samples=None, batch=None, **keywords):
        loss.backward(**keywords)

    def gather(self, tensor):
        return tensor

    @contextmanager
    def no_sync(self, is_active):
        yield


def train(run, model, loader, optimizer=momentum_sgd, loss=classify, epochs=2, clip=None, each_step=None):
    """The usual loop, whose rate is halved in each epoch; returns the final state."""
    optimizer = optimizer(model)
    model, optimizer, loader, scheduler = run.prepare(model, optimizer, loader, halving(optimizer))
    for _ in run.epochs(epochs):
        for batch in loader:
            model.zero_grad()
            result = loss(model, batch)
            run.backward(*result) if isinstance(result, tuple) else run.backward(result)
            if clip:
                nn.utils.clip_grad_norm_(model.parameters(), clip)
            optimizer.step()
            if each_step:
                each_step(batch)
        scheduler.step()
    return copy.deepcopy(model.state_dict())


def take_step(run, model, optimizer, batch):
    optimizer.zero_grad()
    run.backward(classify(model, batch))
    optimizer.step()


def cycle(loader):
    while True:
        yield from loader


@contextmanager
def warnings_of_nnlo():
    """Collects the texts of the warnings."""
    texts = []
    with mock.patch.object(LOG, "warning", lambda text, *values, **_: texts.append(text % values)):
        yield texts


def fitted(comm, model, loader, optimizer=momentum_sgd, **options):
    """The same by `fit`."""
    if options["mode"] == "gem":
        options["gem_lr"] = optimizer(model).param_groups[0]["lr"]
    else:
        options["optimizer"] = optimizer
    nnlo.fit(model, loader, comm=comm, step=classify, scheduler=halving, epochs=2, verbose=False, **options)
    return model.state_dict()


def batches(size, samples=45, **keywords):
    return DataLoader(dataset(samples), size, **keywords)


def assert_close(state, expected):
    torch.testing.assert_close(state, expected, atol=1e-5, rtol=1e-5)


def assert_same(state, expected):
    torch.testing.assert_close(state, expected, atol=0, rtol=0)


def assert_alike_on_all(run, state):
    vector = torch.cat([value.flatten().double().nan_to_num() for value in state.values()])
    assert (run.gather(vector[None]) == vector).all()


def rest_until_all_come(comm):
    """A barrier that leaves the cores to the ranks that still work."""
    barrier = comm.Ibarrier()
    while not barrier.Test():
        time.sleep(0.01)
