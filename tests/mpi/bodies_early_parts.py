"""Gradients that leave during the backward pass, against the same training with whole messages."""

from __future__ import annotations

import math
import tempfile
import time
from collections import Counter
from functools import partial
from unittest import mock

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

import nnlo
from nnlo.comm.virtual import VirtualWorld
from tests.mpi.bodies import bodies_test
from tests.support.jobs import Batches, Rows, cut, labelled, same_bits, train
from tests.support.sliced_model import SGD, Network
from tests.support.slow_hosts import count_early_parts, slow_hosts

test = bodies_test(ranks=(4,), seconds=120, sampled=True)

X, Y = labelled(130)
WIDTH = 24
DOWNPOUR = {**SGD, "mode": "downpour", "synchronous": False}


class Deep(nn.Module):
    def __init__(self, width=WIDTH):
        super().__init__()
        self.first = nn.Linear(8, width)
        self.middle = nn.Linear(width, width)
        self.last = nn.Linear(width, 4)

    def forward(self, x):
        return self.last(self.hidden(self.first(x).tanh(), x).tanh())

    def hidden(self, values, x):
        return self.middle(values)


class Tied(Deep):
    def hidden(self, values, x):
        return self.middle(self.middle(values).tanh())


class CheckpointedTwice(Deep):
    """From its fourth batch on, the middle layer gets its gradient in two steps."""

    def hidden(self, values, x):
        values = checkpoint(self.middle, values, use_reentrant=True)
        return checkpoint(self.middle, values, use_reentrant=True) if np.isin(x[0, 0].item(), X[39::13, 0]) else values


class LateHook(Deep):
    """At the end of the backward pass, halves the gradients of all other layers, of which one is at times unused."""

    def __init__(self):
        super().__init__()
        self.first.weight.register_post_accumulate_grad_hook(self.halve)

    def halve(self, _):
        for parameter in (*self.middle.parameters(), *self.last.parameters()):
            if parameter.grad is not None:
                parameter.grad.data.mul_(0.5)

    def hidden(self, values, x):
        return self.middle(values) if x[0, 0] > 0 else values


class Overflowing(Deep):
    """In some batches, only the gradient of the first layer is not finite."""

    def hidden(self, values, x):
        if values.requires_grad and x[0, 0] == X[52, 0]:
            values.register_hook(lambda gradient: gradient * math.inf)
        return self.middle(values)


def train_twice(comm, servers, make, algo=(), data=None, *, reason=(), **options):
    """Train one worker with and without early parts, and compare the bits; returns what the outboxes have done."""
    group = comm.Split(comm.rank <= servers, comm.rank)
    counts = Counter()
    if comm.rank <= servers:
        given = {"num_servers": servers, "transport": "mpi", "epochs": 2, "seed": 1, **options}
        run = partial(train, group, data or Rows(X, Y, 13), nnlo.Algo(**{**DOWNPOUR, **dict(algo)}), make, **given)
        with slow_hosts(**dict(reason)), count_early_parts() as counts:
            early = run()
        whole = run()
        assert not early or (same_bits(early.state, whole.state) and early.losses == whole.losses)
    group.Free()
    return comm.bcast(counts, root=servers)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("servers", [1, 3])
@pytest.mark.parametrize("model", ["Deep", "Tied", "Network"])
def body_parts_leave_early_and_only_once(comm, servers, model):
    counts = train_twice(comm, servers, globals()[model])
    assert counts["early"] >= 19
    assert not counts["withdrawn"]


def body_parts_arrive_while_the_backward_pass_lasts(comm):
    from nnlo.comm.mpi.segments import SegmentOutbox

    sends = []
    have_arrived = []
    send_ahead = SegmentOutbox.send_ahead

    def record(*arguments):
        sends.append(send_ahead(*arguments))
        return sends[-1]

    def wait(_):
        deadline = time.monotonic() + 30
        while not all(send.ready for send in sends) and time.monotonic() < deadline:
            time.sleep(0.01)
        have_arrived.append(all(send.ready for send in sends))

    class Waiting(Deep):
        def hidden(self, values, x):
            if values.requires_grad:
                values.register_hook(wait)
            return self.middle(values)

    with mock.patch.object(SegmentOutbox, "send_ahead", record):
        assert train_twice(comm, 3, Waiting, epochs=1)["early"]
    assert all(have_arrived)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("servers", [1, 3])
@pytest.mark.parametrize("model", ["CheckpointedTwice", "LateHook", "Overflowing"])
def body_parts_that_turn_out_wrong_are_withdrawn(comm, servers, model):
    assert train_twice(comm, servers, globals()[model], data=Batches(cut(X, Y, [13] * 10)))["withdrawn"]


def body_a_gradient_that_changes_in_every_batch_stops_leaving_early(comm):
    assert train_twice(comm, 1, LateHook)["withdrawn"] == 3


@pytest.mark.sampled(1)
@pytest.mark.parametrize("servers", [1, 2])
def body_a_batch_without_weight_replaces_what_has_left(comm, servers):
    labels = Y.copy()
    labels[39:52] = -100
    loss = nn.CrossEntropyLoss(torch.tensor([1.0, 2.0, 0.5, 1.0]))
    assert train_twice(comm, servers, Deep, {"loss": loss}, Batches(cut(X, labels, [13] * 10)))["early"]


def body_a_layer_whose_gradient_is_otherwise_computed_in_place_keeps_its_bits(comm):
    assert train_twice(comm, 2, partial(Deep, 1025), epochs=1)["early"]


def body_a_long_update_leaves_early_on_a_fast_link_too(comm):
    assert train_twice(comm, 1, partial(Deep, 1025), epochs=1, reason={"fast_link": 1})["early"]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("servers", [1, 2])
@pytest.mark.parametrize(
    ("algo", "options"),
    [
        ({"clip_norm": 0.1}, {}),
        ({"compress_down": "fp16"}, {}),
        ({"aggregate": 2}, {}),
        ({}, {"micro_batch": 5}),
        ({"amp": "bf16"}, {}),
    ],
)
def body_options_that_keep_the_gradient_keep_early_parts(comm, servers, algo, options):
    counts = train_twice(comm, servers, Network, algo, **options)
    assert counts["early"]
    assert not counts["withdrawn"]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("servers", [1, 2])
@pytest.mark.parametrize(
    ("algo", "options"),
    [
        ({"synchronous": True}, {}),
        ({"sync_every": 2}, {}),
        ({"compress": "fp16"}, {}),
        ({"pipeline": True}, {}),
        ({"amp": "fp16"}, {}),
        ({}, {"reason": {"has_thread": False}}),
        ({}, {"reason": {"has_fabric": True}}),
        ({}, {"reason": {"fast_link": 1}}),
    ],
)
def body_other_updates_leave_after_the_backward_pass(comm, servers, algo, options):
    assert not train_twice(comm, servers, Deep, algo, **options)["early"]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("servers", [1, 2])
def body_a_run_of_several_workers_is_replayed_with_whole_messages(comm, servers):
    def run(**options):
        given = {"num_servers": servers, "transport": "mpi", "epochs": 2, "seed": 1, **options}
        return train(comm, Rows(X, Y, 13), nnlo.Algo(**DOWNPOUR), Network, **given)

    with tempfile.TemporaryDirectory() as own:
        record = comm.bcast(f"{own}/record")
        with slow_hosts(), count_early_parts() as counts:
            recorded = run(record=record)
            again = run(replay=record)
        whole = run(replay=record)
        assert comm.allreduce(counts["early"])
        assert not recorded or (same_bits(recorded.state, whole.state) and same_bits(recorded.state, again.state))
        comm.Barrier()


def body_a_resume_gives_the_bits_of_the_virtual_clock(comm):
    def run(world, folder, epochs, **options):
        given = {"num_servers": 3, "val": Rows(X, Y, 10), "restore": "auto", "checkpoint": folder, **options}
        return train(world, Rows(X, Y, 13), nnlo.Algo(**DOWNPOUR), Network, epochs=epochs, **given)

    with tempfile.TemporaryDirectory() as own:
        folder = comm.bcast(f"{own}/real")
        with slow_hosts(), count_early_parts() as counts:
            resumed = [run(comm, folder, epochs, transport="mpi") for epochs in (1, 2)][-1]
        assert comm.allreduce(counts["early"])
        if resumed:
            assert same_bits(resumed.state, run(VirtualWorld(comm.size), f"{own}/virtual", 2).state)
        comm.Barrier()
