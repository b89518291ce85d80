"""Plain loops on two ranks, which the quick tier runs."""

from __future__ import annotations

import pytest
import torch
from torch import nn

import nnlo
from tests.mpi.bodies import bodies_test
from tests.support.loops import (
    Alone,
    assert_close,
    assert_same,
    batches,
    fitted,
    network,
    plain_sgd,
    running,
    take_step,
    train,
)
from tests.support.process_state import assert_unchanged

test = bodies_test(ranks=(2,), seconds=60, others=())


@pytest.mark.parametrize(("mode", "workers"), [("allreduce", 2), ("local", 2), ("downpour", 1)])
def body_it_trains_as_one_process(comm, mode, workers):
    expected = train(Alone(), network(), batches(4 * workers, 24), plain_sgd)
    options = {"sync_every": 1} if mode == "local" else {}
    states = []
    with running(comm, mode=mode, **options) as run:
        states.append(train(run, network(), batches(4, 24), plain_sgd))
    assert_close(comm.allreduce(states), [expected] * workers)


@pytest.mark.parametrize("transport", ["auto", "mpi"])
def body_gem_keeps_its_momentum_between_epochs(comm, transport):
    expected = fitted(comm, network(), batches(15), plain_sgd, mode="gem", transport=transport)
    with running(comm, mode="gem", transport=transport) as run:
        assert_close(train(run, network(), batches(15), plain_sgd), expected)


def network_of(rank):
    """Its weights and its buffers differ from those of other ranks."""
    model = network(nn.BatchNorm1d(8))
    with torch.no_grad():
        for value in model.state_dict().values():
            value += rank
    return model


def body_prepare_gives_all_workers_the_weights_of_the_first(comm):
    model = network_of(comm.rank)
    with running(comm, mode="allreduce") as run:
        run.prepare(model, plain_sgd(model), batches(4))
        prepared = {name: value.clone() for name, value in model.state_dict().items()}
    assert_same(prepared, network_of(0).state_dict())


@pytest.mark.sampled(1)
@pytest.mark.parametrize("mode", ["allreduce", "downpour"])
def body_the_process_is_left_as_it_was(comm, mode):
    model = network()
    optimizer = plain_sgd(model)
    with assert_unchanged(optimizer):
        fitted(comm, model, batches(15), mode=mode)
        nnlo.predict(model, torch.zeros(4, 6), comm=comm)
        with running(comm, mode=mode) as run:
            for batch in run.prepare(model, optimizer, batches(15))[-1]:
                take_step(run, model, optimizer, batch)
