"""Running statistics follow every batch over real MPI: in `fit` and in custom loops."""

import itertools

import pytest
import torch.nn.functional as F
from torch import nn
from torch.testing import assert_close
from torch.utils.data import DataLoader, TensorDataset

from tests.mpi.bodies import bodies_test
from tests.support.loops import plain_sgd, running, take_step
from tests.support.running_statistics import (
    BATCHES,
    CHANNELS,
    ROWS,
    Norms,
    assert_same_statistics,
    feed_in_order,
    fit,
    list_order,
    make_data,
    make_equal_samples,
    noting_steps,
)

test = bodies_test(ranks=(5,), seconds=60, sampled=True)

OPTIONS = {
    "downpour": {"mode": "downpour"},
    "easgd": {"mode": "easgd", "sync_every": 2},
    "gem": {"mode": "gem"},
    "pipeline": {"mode": "downpour", "pipeline": True},
    "servers": {"mode": "downpour", "n_servers": 2},
    "aggregate": {"mode": "downpour", "aggregate": 2},
    "aggregator": {"mode": "downpour", "n_masters": 2},
}
IN_ROUNDS = {
    "synchronous": {"mode": "downpour", "synchronous": True},
    "sign": {"mode": "sign"},
    "collective_sign": {"mode": "sign", "exchange": "collective"},
    "local": {"mode": "local", "sync_every": 2},
    "dsgd": {"mode": "dsgd"},
}


@pytest.mark.sampled(1)
@pytest.mark.parametrize("transport", ["mpi", "auto"])
@pytest.mark.parametrize("name", list(OPTIONS))
def body_fit_follows_the_batches(comm, name, transport):
    """Where a step may have several updates, all batches are the same, so that their order does not matter."""
    x, y = make_data(repeats=name in ("aggregate", "aggregator"))
    model = Norms()
    with noting_steps() as steps:
        fit(model, (x, y), comm, transport=transport, **OPTIONS[name])
    order = list_order([step for part in comm.allgather(steps) for step in part])
    assert len(order) == 2 * BATCHES
    assert_same_statistics(model, feed_in_order(Norms(), x, order))


@pytest.mark.sampled(1)
@pytest.mark.parametrize("name", list(IN_ROUNDS))
def body_fit_follows_the_batches_of_a_round(comm, name):
    """The last round lacks a batch, except on a graph, whose nodes always have one."""
    batches = BATCHES if name == "dsgd" else BATCHES - 1
    x, y = make_equal_samples(batches)
    model = Norms()
    fit(model, (x, y), comm, **IN_ROUNDS[name])
    assert_same_statistics(model, feed_in_order(Norms(), x, [0] * 2 * batches))


def check_loop(comm, list_batches=lambda loader, own: loader, accumulates=1, **options):
    """Three epochs of equal batches, before each of which the script lowers a momentum."""
    x, y = make_equal_samples(5 * comm.size if options["mode"] == "dsgd" else BATCHES)  # whole batches for each node
    model = Norms()
    plain = Norms()
    for each in (model, plain):
        if accumulates > 1:  # nothing tells how often this layer has run within a step
            del each.norms["subclass"]
            each.changing_state = []
        each.eval()(x[:ROWS])  # for the lazy layer
        each.train()
    counts = [0, 0, 0]
    with running(comm, **options) as run:
        model, optimizer, loader = run.prepare(model, plain_sgd(model), DataLoader(TensorDataset(x, y), ROWS))
        for epoch in run.epochs(3):
            model.norms["plain"].momentum = 0.02 / (1 + epoch)
            for inputs, labels in list_batches(loader, [(x[:ROWS], y[:ROWS])] * 4):
                run.backward(F.cross_entropy(model(inputs), labels))
                counts[epoch] += 1
                if counts[epoch] % accumulates == 0:
                    optimizer.step()
                    optimizer.zero_grad()
    for epoch, count in enumerate(counts):
        plain.norms["plain"].momentum = 0.02 / (1 + epoch)
        feed_in_order(plain, x, [0] * comm.allreduce(count))
    assert plain.norms["plain"].num_batches_tracked >= 48
    if any(counts):
        assert_same_statistics(model, plain)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("transport", ["mpi", "auto"])
@pytest.mark.parametrize("name", ["downpour", "easgd", "gem", "pipeline"])
def body_a_loop_follows_the_batches(comm, name, transport):
    check_loop(comm, transport=transport, **OPTIONS[name])


@pytest.mark.sampled(1)
@pytest.mark.parametrize("name", ["downpour", "easgd"])
def body_a_loop_may_go_on_with_batches_of_its_own(comm, name):
    """The first of them runs while the workers still pause after the pass over the loader."""
    check_loop(comm, itertools.chain, **OPTIONS[name])


@pytest.mark.sampled(1)
@pytest.mark.parametrize("name", ["downpour", "easgd"])
def body_a_loop_may_accumulate_gradients(comm, name):
    check_loop(comm, lambda loader, own: own, accumulates=2, **OPTIONS[name])


@pytest.mark.sampled(1)
@pytest.mark.parametrize("name", list(IN_ROUNDS))
def body_a_loop_follows_the_batches_of_a_round(comm, name):
    check_loop(comm, itertools.chain, **IN_ROUNDS[name])


@pytest.mark.sampled(1)
@pytest.mark.parametrize("name", ["collective_sign", "local"])
def body_a_loop_may_accumulate_gradients_between_rounds(comm, name):
    check_loop(comm, lambda loader, own: own, accumulates=2, **IN_ROUNDS[name])


def body_the_workers_of_a_loop_may_have_unequal_work(comm):
    check_loop(comm, lambda loader, own: own[:1] * (1 + 2 * comm.rank), **IN_ROUNDS["local"])


def body_looking_at_the_centre_counts_no_batch(comm):
    x, y = make_data()
    model = nn.Sequential(nn.BatchNorm1d(CHANNELS, momentum=None), nn.Flatten(), nn.Linear(4 * CHANNELS, 2))
    with running(comm, mode="easgd") as run:
        model, optimizer, loader = run.prepare(model, plain_sgd(model), DataLoader(TensorDataset(x, y), ROWS))
        for _ in run.epochs(3):
            with run.centre():
                run.mean(model.eval()(x).mean())
            for batch in loader:
                take_step(run, model.train(), optimizer, batch)
    if comm.rank:
        assert_close(int(model[0].num_batches_tracked), 3 * BATCHES)
        assert_close(model[0].running_mean, x.mean((0, 2)))
