"""`nnlo.evaluate` and `nnlo.predict` leave the training of a custom loop as it is, and wait for no rank in vain."""

from contextlib import contextmanager
from tempfile import TemporaryDirectory
from unittest.mock import patch

import h5py
import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, IterableDataset, TensorDataset

import nnlo
from tests.mpi.bodies import bodies_test
from tests.support.loops import classify, dataset, network, plain_sgd, running

test = bodies_test(ranks=(3,), sampled=True)

X, Y, _ = dataset(48).tensors
SAMPLES = TensorDataset(X, Y)
LOCAL = {"mode": "local", "sync_every": 2}
SERVER = {"mode": "downpour", "synchronous": True}


class Stream(IterableDataset):
    def __iter__(self):
        return iter(SAMPLES)


def write_file(folder):
    with h5py.File(f"{folder}/samples.h5", "w") as file:
        file.update(features=X.numpy(), labels=Y.numpy())
    return f"{folder}/samples.h5"


FORMS = {
    "arrays": lambda _: (X, Y),
    "dataset": lambda _: SAMPLES,
    "loader": lambda _: DataLoader(SAMPLES, 12, shuffle=True),
    "stream": lambda _: DataLoader(Stream(), 12),
    "file": write_file,
}


class Tally(nn.Module):
    """Scales its input by an extra state, which depends on the worker's own batches."""

    total = 0.0

    def forward(self, x):
        if self.training:
            self.total += x.mean().item()
        return x * (1 + self.total / 10)

    def get_extra_state(self):
        return self.total

    def set_extra_state(self, state):
        self.total = state


@contextmanager
def loop(comm, **options):
    """A run in a script whose ranks are those of `comm`."""
    with patch("nnlo.comm._find_default_comm", lambda: comm), running(comm, seed=1, **options) as run:
        yield run


def train(comm, look, places, samples=SAMPLES, batch=4, **options):
    """Train for an epoch, and call `look` with the model at these places. Return the state; None on a server."""
    state = None

    def visit(place):
        if place in places:
            look(model)

    with loop(comm, **options) as run:
        model = network(nn.BatchNorm1d(8), nn.Dropout(), Tally())
        model, optimizer, loader = run.prepare(model, plain_sgd(model), DataLoader(samples, batch))
        visit("before")
        for _ in run.epochs(1):
            visit("epoch")
            for number, part in enumerate(loader):
                optimizer.zero_grad()
                loss = classify(model, part)
                visit(f"forward {number}")
                run.backward(loss)
                optimizer.step()
                visit(f"step {number}")
            visit("pass")
        visit("after")
        state = model.state_dict()
    return state


def check_training(comm, look, places, **options):
    expected = train(comm, look, (), **options)
    torch.testing.assert_close(train(comm, look, places, **options), expected, rtol=0, atol=0)


def compute_outputs(model):
    model.eval()
    with torch.no_grad():
        outputs = model(X)
    model.train()
    return outputs


def check_results(model, data, outputs, **options):
    assert nnlo.evaluate(model, data, **options)["loss"] == pytest.approx(F.cross_entropy(outputs, Y).item(), rel=1e-5)
    torch.testing.assert_close(nnlo.predict(model, data, **options), outputs)


def check_own_results(model):
    check_results(model, (X, Y), compute_outputs(model))


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("options", "form"),
    [
        (LOCAL, "arrays"),
        (LOCAL, "stream"),
        ({"mode": "dsgd"}, "file"),
        ({"mode": "dsgt"}, "dataset"),
        ({"mode": "allreduce"}, "loader"),
    ],
    ids=["local", "stream", "dsgd", "dsgt", "allreduce"],
)
def body_all_ranks_score_the_weights_of_rank_0_and_keep_their_own(comm, options, form):
    def look(model):
        check_results(model, data, comm.bcast(compute_outputs(model)), batch=12)

    with TemporaryDirectory() as folder:
        data = FORMS[form](folder)
        if form == "file":
            data = comm.bcast(data)
        check_training(comm, look, ("forward 1", "step 2"), **options)


def body_rank_0_still_answers_a_worker_that_has_not_come_to_the_call(comm):
    """At the start of a gossip run, it may be back in its script before the others have their first weights."""
    check_training(comm, lambda model: nnlo.evaluate(model, SAMPLES), ("epoch",), mode="dsgd")


@pytest.mark.sampled(1)
@pytest.mark.parametrize("is_named", [False, True])
def body_workers_score_alone_beside_a_server(comm, is_named):
    def look(model):
        check_results(model, SAMPLES, compute_outputs(model), comm=comm if is_named else None)

    check_training(comm, look, ("before", "step 1", "pass", "after"), **SERVER)


def body_a_server_takes_part_until_the_first_prepare(comm):
    with loop(comm, **SERVER) as run:
        model = network()
        first = compute_outputs(model)
        if comm.rank:
            nn.init.zeros_(model[0].bias)
        check_results(model, SAMPLES, first)
        run.prepare(model)
        check_own_results(model)
        run.prepare(plain_sgd(model), DataLoader(SAMPLES, 4))


def body_a_communicator_of_the_workers_shares_the_call(comm):
    workers = comm.Split(comm.rank > 0)

    def look(model):
        check_results(model, SAMPLES, workers.bcast(compute_outputs(model)), comm=workers)

    check_training(comm, look, ("step 0",), mode="easgd", synchronous=True, sync_every=2)
    workers.Free()


@pytest.mark.sampled(1)
@pytest.mark.parametrize("is_stream", [False, True])
def body_a_worker_scores_alone_at_a_batch_that_others_lack(comm, is_stream):
    samples = Stream() if is_stream else SAMPLES
    check_training(comm, check_own_results, ("step 2",), samples=samples, batch=6, **LOCAL)


def body_a_break_at_such_a_batch_ends_the_pass(comm):
    with loop(comm, **LOCAL) as run:
        model = network()
        model, optimizer, loader = run.prepare(model, plain_sgd(model), DataLoader(SAMPLES, 6))
        for number, batch in enumerate(loader):
            optimizer.zero_grad()
            run.backward(classify(model, batch))
            optimizer.step()
            if number == len(loader) - 1:
                break
        assert len(set(comm.allgather(nnlo.evaluate(model, SAMPLES)["loss"]))) == 1


def body_a_prediction_for_the_own_shard_leaves_the_order_of_the_training(comm):
    from mpi4py import MPI

    def list_labels(predicts):
        labels = []
        with loop(comm) as run:
            model = network()
            shuffled = DataLoader(SAMPLES, 8, shuffle=True, generator=torch.Generator().manual_seed(1))
            model, optimizer, loader = run.prepare(model, plain_sgd(model), shuffled)
            for _ in run.epochs(2):
                for batch in loader:
                    if predicts:
                        nnlo.predict(model, loader, comm=MPI.COMM_SELF)
                    labels += batch[1].tolist()
                    run.backward(classify(model, batch))
                    optimizer.step()
        return labels

    assert list_labels(predicts=True) == list_labels(predicts=False)


def body_after_the_training_all_ranks_keep_the_weights_of_rank_0(comm):
    with loop(comm, **LOCAL) as run:
        run.finish()
        model = network()
        nn.init.constant_(model[0].bias, comm.rank)
        nnlo.evaluate(model, SAMPLES)
        assert not model[0].bias.any()
