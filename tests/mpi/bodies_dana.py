"""DANA over real MPI, in `fit` and in a custom loop."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from nnlo.errors import OptionsError
from tests.mpi.bodies import bodies_test
from tests.support.loops import Alone, adamw, assert_close, batches, classify, fitted, network, running, train

test = bodies_test(ranks=(2, 4), seconds=90, others=())

TRANSPORTS = pytest.mark.parametrize("transport", ["auto", "mpi"])


def sgd(model, nesterov=False):
    return torch.optim.SGD(model.parameters(), 0.05, 0.9, weight_decay=0.01, nesterov=nesterov)


def normalised():
    return network(nn.BatchNorm1d(8))


def check(comm, model, clip=None):
    """One worker takes Nesterov's steps. Several come in any order, so they only have to learn."""
    if comm.size == 2:
        expected = train(Alone(), normalised(), batches(5), lambda model: sgd(model, nesterov=True), clip=clip)
        assert_close(model.state_dict(), expected)
    else:
        (batch,) = batches(45)
        assert classify(model.train(), batch) < classify(normalised(), batch)


@pytest.mark.sampled(2)
@TRANSPORTS
def body_fit_trains_with_the_users_sgd(comm, transport):
    model = normalised()
    fitted(comm, model, batches(5), sgd, mode="dana", transport=transport)
    check(comm, model)


@pytest.mark.sampled(2)
@TRANSPORTS
def body_a_loop_trains_with_its_sgd_and_its_clipping(comm, transport):
    model = normalised()
    with running(comm, mode="dana", transport=transport) as run:
        train(run, model, batches(5), sgd, clip=0.5)
        check(comm, model, clip=0.5)


def body_all_ranks_refuse_another_optimizer(comm):
    with pytest.raises(OptionsError, match=r"works only with torch\.optim\.SGD"):
        fitted(comm, network(), batches(5), adamw, mode="dana")
    # A loop's server does not return to the script.
    with running(comm, mode="dana") as run, pytest.raises(OptionsError, match=r"works only with torch\.optim\.SGD"):
        train(run, network(), batches(5), adamw)
