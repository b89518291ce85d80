"""Trainings whose normalisation layers see the data themselves, so that a plain loop can repeat their statistics."""

from __future__ import annotations

import time
from contextlib import contextmanager
from unittest import mock

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import nnlo
from nnlo.roles.server.store import ParameterStore, SharedParameterStore
from nnlo.roles.shards.store import SliceStore

ROWS = 8
BATCHES = 24
CHANNELS = 3


def make_data(batches=BATCHES, repeats=False):
    """Each batch has a mean and a spread of its own; with `repeats`, all batches are the same."""
    generator = torch.Generator().manual_seed(1)
    noise = torch.randn(1 if repeats else batches, ROWS, CHANNELS, 4, generator=generator)
    shift, scale = torch.rand(2, len(noise), 1, 1, 1, generator=generator)
    x = (3 + 2 * shift + (0.2 + scale) * noise).expand(batches, -1, -1, -1).flatten(0, 1)
    return x, (x[:, 0].sum(1) > x[:, 1].sum(1)).long()


def make_equal_samples(batches=BATCHES):
    """Data whose batches are all the same, however the samples are dealt to the nodes of a graph."""
    x, y = make_data(batches)
    return x[:1].expand_as(x), y


class OwnForward(nn.BatchNorm1d):
    """A subclass that does not count its batches."""

    def forward(self, x):
        statistics = (self.running_mean, self.running_var)
        return nn.functional.batch_norm(x, *statistics, self.weight, self.bias, self.training, self.momentum)


class Norms(nn.Module):
    """Normalisation layers of all kinds, side by side."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.norms = nn.ModuleDict(
            {
                "plain": nn.BatchNorm1d(CHANNELS),
                "cumulative": nn.BatchNorm1d(CHANNELS, momentum=None),
                "still": nn.BatchNorm1d(CHANNELS, momentum=0.0),
                "forgetful": nn.BatchNorm1d(CHANNELS, momentum=1.0),
                "synced": nn.SyncBatchNorm(CHANNELS, momentum=0.05),
                "lazy": nn.LazyBatchNorm1d(momentum=0.05),
                "subclass": OwnForward(CHANNELS, momentum=0.05),
                "instance": nn.InstanceNorm1d(CHANNELS, momentum=0.05, track_running_stats=True),
                "untracked": nn.BatchNorm1d(CHANNELS, track_running_stats=False),
                "twice": nn.BatchNorm1d(CHANNELS, momentum=0.05),
                "twice_instance": nn.InstanceNorm1d(CHANNELS, momentum=0.05, track_running_stats=True),
                "sometimes": nn.BatchNorm1d(CHANNELS),
                "frozen": nn.BatchNorm1d(CHANNELS),
                "wide": nn.BatchNorm1d(CHANNELS, affine=False, dtype=torch.float64),
            }
        )
        self.changing_state = [name for name, _ in self.named_buffers()]  # which the first batch may not show
        self.head = nn.Linear(4 * CHANNELS, 2)

    def forward(self, x):
        self.norms["frozen"].eval()
        total = 0
        for name, norm in self.norms.items():
            if name == "sometimes" and x.mean() > 4:
                continue
            total = total + norm(x.double() if name == "wide" else x).float()
            if name.startswith("twice"):
                total = total + norm(2 * x)
        return self.head(total.flatten(1) / len(self.norms))


@contextmanager
def noting_steps():
    """Yields a list that gets, for each step in this process, its time and the numbers of its updates' batches."""
    steps = []

    def spy(kind, name):
        method = getattr(kind, name)

        def noting(store, updates, *arguments):
            if type(store) is not SliceStore:  # further servers repeat the steps of rank 0
                headers = [update.header for update in (updates if name == "step" else [updates])]
                steps.append((time.monotonic(), [range(one.first, one.first + one.count) for one in headers]))
            return method(store, updates, *arguments)

        return mock.patch.object(kind, name, noting)

    with spy(ParameterStore, "step"), spy(SharedParameterStore, "step_fused"):
        yield steps


def fit(model, data, comm, **options):
    """Train on the batches in their order; returns the history."""
    options = {"epochs": 2, "verbose": False, "seed": 1, **options}
    return nnlo.fit(model, DataLoader(TensorDataset(*data), ROWS), comm=comm, **options)


def feed_in_order(model, x, order):
    """The model after it has seen the batches with these numbers, in one process."""
    for number in order:
        model(x[number * ROWS : (number + 1) * ROWS])
    return model


def list_order(steps):
    """The batches of `noting_steps`, one after another."""
    return [number for _, spans in sorted(steps, key=lambda step: step[0]) for span in spans for number in span]


def assert_same_statistics(model, expected, tolerance=2e-5):
    found = dict(model.named_buffers())
    torch.testing.assert_close(found, dict(expected.named_buffers()), rtol=tolerance, atol=tolerance)
