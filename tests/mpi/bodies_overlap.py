"""Buckets that travel together with gathers and BatchNorm's sums, on two hosts with two ranks each."""

from __future__ import annotations

import time
from contextlib import contextmanager
from unittest import mock

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import nnlo
from nnlo.model.backward.gradient_tracker import GradientTracker
from tests.mpi.bodies import bodies_test
from tests.support.placed_ranks import place

test = bodies_test(ranks=(4,), seconds=60, sampled=True)

WIDTH = 128
#: The parts of a batch are unequal, and in the last batch some are empty.
BATCH = 10
SAMPLES = 3 * BATCH + 3
STEPS = 4
CASES = {
    "norms": {"sync_batchnorm": True},
    "weights": {"sync_batchnorm": True},
    "gloo": {"sync_batchnorm": True, "collective_backend": "torch"},
    "fp16": {"sync_batchnorm": True, "compress": "fp16"},
    "micro-batches": {"micro_batch": 1},
    "two gathers": {"micro_batch": 1},
}


class Network(nn.Module):
    """Calls `halfway` in the backward pass, between two BatchNorm layers. Two layers before that fill buckets."""

    def __init__(self, case, halfway=None):
        super().__init__()
        torch.manual_seed(0)
        norm = nn.Identity if "micro_batch" in CASES[case] else nn.BatchNorm1d
        self.front = nn.Sequential(nn.Linear(5, WIDTH), norm(WIDTH), nn.Linear(WIDTH, WIDTH), nn.Tanh())
        self.back = nn.Sequential(nn.Linear(WIDTH, WIDTH), norm(WIDTH), nn.Tanh(), nn.Linear(WIDTH, WIDTH))
        self.unused = nn.Linear(WIDTH, 7)
        self.head = nn.Linear(WIDTH, 3)
        self.case = case
        self.halfway = halfway
        self.double()

    def forward(self, x):
        hidden = self.front(x)
        if self.halfway and hidden.requires_grad:
            hidden.register_hook(lambda _: self.halfway())
        hidden = self.back(hidden)
        if self.case == "two gathers":
            hidden = hidden - nnlo.gather(hidden).mean(0)
        return self.head(hidden)


def compute_loss(model, batch):
    """No mean over samples; or, for "weights", a mean over the labels that count."""
    x, y = batch
    if model.case == "weights":
        count = int((y > 0).sum())
        return {"loss": F.cross_entropy(model(x), y, ignore_index=0, reduction="sum") / max(count, 1), "samples": count}
    output, y = nnlo.gather((model(x), y))
    return {"loss": F.cross_entropy(output - output.mean(0), y)}


def build(case, halfway=None):
    model = Network(case, halfway)
    data = TensorDataset(torch.randn(SAMPLES, 5, dtype=torch.float64), 1 + torch.arange(SAMPLES) % 2)
    if case == "weights":
        data.tensors[1][9:14] = 0  # also the whole part of one worker
    return model, torch.optim.SGD(model.parameters(), 0.1, momentum=0.9, weight_decay=0.1), DataLoader(data, BATCH)


def train_by_torch(case):
    model, optimizer, loader = build(case)
    for batch in loader:
        optimizer.zero_grad()
        compute_loss(model, batch)["loss"].backward()
        optimizer.step()
    return model.state_dict()


def train(way, case, halfway, **options):
    model, optimizer, loader = build(case, halfway)
    options |= {"split_batches": True, "bucket_mib": 0.1, "verbose": False, **CASES[case]}
    if way == "fit":
        nnlo.fit(model, loader, optimizer=optimizer, step=compute_loss, epochs=1, **options)
        return model.state_dict()
    with nnlo.init(**options) as run:
        model, optimizer, loader = run.prepare(model, optimizer, loader)
        for batch in loader:
            optimizer.zero_grad()
            run.accumulate(lambda part: compute_loss(model, part), batch)
            optimizer.step()
    return model.state_dict()


@contextmanager
def watch_buckets(case):
    """Gives a list of the collectives that end a bucket's journey."""
    from nnlo.comm.mpi.collectives import MpiGroup
    from nnlo.comm.torch_group import TorchGroup

    owner = TorchGroup if case == "gloo" else MpiGroup
    name = "all_gather_in_place" if case == "fp16" else "all_reduce"
    start = getattr(owner, name)
    requests = []

    def note(group, memory):
        request = start(group, memory)
        if memory.numel() >= WIDTH**2 - 512:
            assert case == "gloo" or group.ring.hosts == [[0, 1], [2, 3]]
            requests.append(request)
        return request

    with mock.patch.object(owner, name, note):
        yield requests


@pytest.mark.sampled(1)
@pytest.mark.parametrize("way", ["fit", "loop"])
@pytest.mark.parametrize("case", list(CASES))
def body_buckets_arrive_within_a_backward_pass_that_communicates(comm, case, way):
    arrivals = []
    begin = GradientTracker.begin
    trackers = []

    def note_begin(tracker):
        trackers[:] = [tracker]
        requests.clear()
        begin(tracker)

    def halfway():
        """Stand still until a bucket has arrived, unless this pass is the first, or not the last of its batch."""
        if not (trackers and trackers[0]._pending and trackers[0].is_complete(0)):
            return
        if case == "fp16" and way == "fit" and len(arrivals) == STEPS - 2:  # an idle worker sends no early means
            return
        deadline = time.monotonic() + 30
        while not (requests and requests[0].ready):
            assert time.monotonic() < deadline, "no bucket arrives"
            time.sleep(0.005)
        arrivals.append(None)

    with watch_buckets(case) as requests, mock.patch.object(GradientTracker, "begin", note_begin):
        weights = train(way, case, halfway, comm=place(comm, [0, 0, 1, 1]))
    tolerance = 2e-3 if case == "fp16" else 1e-11
    torch.testing.assert_close(weights, train_by_torch(case), rtol=0, atol=tolerance)
    counts = comm.allgather(len(arrivals))
    assert min(counts) == STEPS - 1 - (way == "fit")  # where an empty part has no backward pass
    assert max(counts) == STEPS - 1 - (way == "fit" and case == "fp16")
