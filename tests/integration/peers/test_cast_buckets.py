"""Gradients that are cast to 16 bits and sent during the backward pass, against the exchange of the whole gradient."""

from __future__ import annotations

import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

from nnlo import Algo
from nnlo.comm.costs import Costs, Fault, FaultKind
from nnlo.comm.virtual import VirtualWorld
from nnlo.comm.virtual.transport import VirtualTransport
from tests.support.jobs import Rows, labelled, same_bits, train_here

SMALL = 1e-5
BATCH = 7


class Network(nn.Module):
    """Has a lone number, buffers, and a layer that gets no gradient."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.gain = nn.Parameter(torch.ones(()))
        self.body = nn.Sequential(nn.Linear(8, 61), nn.BatchNorm1d(61), nn.Linear(61, 83), nn.Tanh())
        self.unused = nn.Linear(20, 20)
        self.head = nn.Linear(83, 4)

    def forward(self, x):
        return self.head(self.body(self.gain * x))


class AddsLate(Network):
    def forward(self, x):
        """The last batch, which is short, adds to the head's gradient a second time."""
        hidden = self.body(self.gain * x)
        again = checkpoint(self.head, hidden, use_reentrant=True) if len(x) == 3 else 0
        return self.head(hidden) + again


class OverflowsLate(Network):
    def forward(self, x):
        """In the last batch, only the gradient that comes last is not finite."""
        root = (0 * self.gain).sqrt() if len(x) == 3 else 0
        return super().forward(x + root)


def train(workers, bucket_mib, make=Network, codec="fp16", faults=(), **options):
    """Three rounds; the last has a whole batch and a short one."""
    data = Rows(*labelled((2 * workers + 1) * BATCH + 3), BATCH)
    algo = Algo("sgd", lr=0.1, mode="allreduce", compress=codec, bucket_mib=bucket_mib)
    world = VirtualWorld(workers + 1, costs=Costs(compute=1e-3, notice=0.02), faults=faults)
    return train_here(world, data, algo, make, **options)


@pytest.mark.parametrize(("workers", "codec"), [(2, "fp16"), (3, "bf16"), (5, "fp16")])
def test_bits_and_bytes_are_those_of_the_whole(workers, codec):
    parts, whole = (train(workers, size, codec=codec) for size in (SMALL, 0))
    assert same_bits(parts.state, whole.state)
    assert parts.last["bytes_up"] == whole.last["bytes_up"]


def test_buckets_leave_during_the_backward_pass(monkeypatch):
    early = []
    all_to_all = VirtualTransport.all_to_all

    def note(*call):
        early.append(torch._C._current_graph_task_id() >= 0)
        return all_to_all(*call)

    monkeypatch.setattr(VirtualTransport, "all_to_all", note)
    train(3, SMALL)
    assert sum(early) / len(early) == 5 / 9  # all but those of the first round, and of the worker without a batch


def test_a_bucket_that_has_left_too_early_leaves_again():
    assert same_bits(train(3, SMALL, AddsLate).state, train(3, 0, AddsLate).state)


def test_a_gradient_that_ceases_to_be_finite_is_left_out_alone():
    parts = train(3, SMALL, OverflowsLate)
    assert parts.last["refused"] > 0
    assert parts.last["updates"] == 3
    assert same_bits(parts.state, train(3, 0, OverflowsLate).state)


def test_the_others_go_on_without_a_lost_worker():
    parts, whole = (train(3, size, faults=[Fault(2, 1, FaultKind.DIE, 0.0)]) for size in (SMALL, 0))
    assert len(parts.history["lost"]) == 1
    assert same_bits(parts.state, whole.state)


@pytest.mark.sampled(2)
@pytest.mark.parametrize(("before", "after"), [(SMALL, SMALL), (0, SMALL), (SMALL, 0)])
def test_a_run_resumes_exactly(before, after, tmp_path):
    train(3, before, checkpoint=tmp_path)
    assert same_bits(train(3, after, epochs=2, restore=tmp_path).state, train(3, 0, epochs=2).state)
