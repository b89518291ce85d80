"""On real ranks with split batches, a cross entropy counts by its own divisor, against a plain loop."""

import copy
from functools import partial

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import nnlo
from tests.mpi.bodies import bodies_test
from tests.support import sharded
from tests.support.cross_entropies import BATCH, LOSSES, Tagger, as_vector, make_data, train_plainly
from tests.support.loops import Alone, running

test = bodies_test(ranks=(3,), seconds=60, others=())


def normalised():
    return nn.Sequential(Tagger(), nn.BatchNorm1d(4, dtype=torch.float64))


def assert_loop_as_plain(comm, name, backward, model=None, accumulated=1, **options):
    """`backward(run, loss_of, batch, is_last)` adds a batch's gradient."""
    criterion = LOSSES[name]
    x, y = make_data()
    model = model or Tagger()
    plain = copy.deepcopy(model)
    loss = train_plainly(plain, criterion, x, y, accumulated=accumulated)
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
    with running(comm, split_batches=True, **options) as run:
        model, optimizer, loader = run.prepare(model, optimizer, DataLoader(TensorDataset(x, y), BATCH))
        for _ in run.epochs(1):
            for number, batch in enumerate(loader, 1):
                is_last = number % accumulated == 0
                backward(run, lambda batch: criterion(model(batch[0]), batch[1]) / accumulated, batch, is_last)
                if is_last:
                    optimizer.step()
                    optimizer.zero_grad()
        history = run.finish()
    torch.testing.assert_close(model.state_dict(), plain.state_dict(), rtol=0, atol=1e-10)
    if comm.rank == 0:
        assert history["epochs"][0]["loss"] == pytest.approx(loss, abs=1e-10)


def backward(run, loss_of, batch, is_last):
    run.backward(loss_of(batch))


def backward_without_sync(run, loss_of, batch, is_last):
    with run.no_sync(not is_last):
        run.backward(loss_of(batch))


def accumulate(run, loss_of, batch, is_last):
    run.accumulate(loss_of, batch)


@pytest.mark.parametrize("name", ["ignored labels", "class weights", "smoothing", "a class without weight"])
def body_a_loop_counts_by_the_divisor(comm, name):
    assert_loop_as_plain(comm, name, backward)


@pytest.mark.parametrize("syncs", [True, False])
def body_a_loop_accumulates_batches(comm, syncs):
    assert_loop_as_plain(comm, "class weights", backward if syncs else backward_without_sync, accumulated=2)


@pytest.mark.parametrize("micro_batch", [None, 2, 8])
def body_micro_batches_of_a_loop_count_by_their_divisors(comm, micro_batch):
    assert_loop_as_plain(comm, "class weights", accumulate, micro_batch=micro_batch)


def mean_of_terms(model, x, lengths):
    """One cross entropy for each sample, over its first `lengths` tokens."""
    rows = (tokens[:length] for tokens, length in zip(x, lengths, strict=True))
    return sum(F.cross_entropy(model(tokens), tokens[:, :3].argmax(1)) for tokens in rows) / len(x)


def with_replay(model, x, lengths):
    memory = make_data()[0][:3, 1]
    return sum(F.cross_entropy(model(rows), rows[:, :3].argmax(1)) for rows in (x[:, 0], memory))


MEANS_OVER_SAMPLES = {
    "equal terms": lambda model, x, lengths: mean_of_terms(model, x, [2] * len(x)),
    "unequal terms": mean_of_terms,
    "replay": with_replay,
}


@pytest.mark.sampled(3)
@pytest.mark.parametrize("way", ["backward", "accumulate", "no_sync"])
@pytest.mark.parametrize("name", ["equal terms", "unequal terms", "replay"])
def body_several_cross_entropies_stay_a_mean_over_samples(comm, name, way):
    """In the last batch, only the first worker has terms of unequal sizes, and the third has a padding batch."""
    add_gradient = {"backward": backward, "accumulate": accumulate, "no_sync": backward_without_sync}[way]
    data = TensorDataset(make_data()[0][:14], torch.tensor([1, 2, 3, 4, 4, 1, 2, 3, 3, 3, 1, 4, 2, 2]))
    model, plain = Tagger(), Tagger()
    loss = 0.0
    for batch in DataLoader(data, BATCH):
        term = MEANS_OVER_SAMPLES[name](plain, *batch)
        term.backward()
        loss += term.item() * len(batch[0]) / len(data)
    torch.optim.SGD(plain.parameters(), 0.1).step()
    with running(comm, split_batches=True) as run:
        model, optimizer, loader = run.prepare(model, torch.optim.SGD(model.parameters(), 0.1), DataLoader(data, BATCH))
        for _ in run.epochs(1):
            for number, batch in enumerate(loader):
                add_gradient(run, lambda batch: MEANS_OVER_SAMPLES[name](model, *batch), batch, number == 1)
            optimizer.step()
        history = run.finish()
    torch.testing.assert_close(as_vector(model), as_vector(plain), rtol=0, atol=1e-10)
    assert history["epochs"][0]["loss"] == pytest.approx(loss, abs=1e-10)


def body_a_loop_has_batch_norm(comm):
    assert_loop_as_plain(comm, "class weights", backward, normalised(), sync_batchnorm=True)


def body_a_batch_without_labels_takes_its_step(comm):
    """The gradient is zero, and momentum moves the weights."""
    x, y = make_data()
    y[BATCH : 2 * BATCH] = -100
    model, plain = Tagger(), Tagger()
    train_plainly(plain, LOSSES["ignored labels"], x, y)
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
    with running(comm, split_batches=True) as run:
        model, optimizer, loader = run.prepare(model, optimizer, DataLoader(TensorDataset(x, y), BATCH))
        for _ in run.epochs(1):
            for rows, labels in loader:
                optimizer.zero_grad()
                run.backward(LOSSES["ignored labels"](model(rows), labels))
                optimizer.step()
    torch.testing.assert_close(as_vector(model), as_vector(plain), rtol=0, atol=1e-10)


@pytest.mark.parametrize("has_norm", [False, True])
def body_a_step_of_fit_counts_by_the_divisor(comm, has_norm):
    criterion = LOSSES["class weights"]
    x, y = make_data()
    model = normalised() if has_norm else Tagger()
    plain = copy.deepcopy(model)
    loss = train_plainly(plain, criterion, x, y)
    options = {"optimizer": "sgd", "lr": 0.1, "momentum": 0.9, "epochs": 1, "split_batches": True, "verbose": False}
    loader = DataLoader(TensorDataset(x, y), BATCH)
    history = nnlo.fit(
        model, loader, step=lambda model, batch: criterion(model(batch[0]), batch[1]), comm=comm, **options
    )
    torch.testing.assert_close(model.state_dict(), plain.state_dict(), rtol=0, atol=1e-10)
    if comm.rank == 0:
        assert history["epochs"][0]["loss"] == pytest.approx(loss, abs=1e-10)
        assert not [text for text in history.get("warnings", []) if "whole" in text]


def body_a_loop_has_distributed_data_parallel(comm):
    criterion = LOSSES["class weights"]
    x, y = make_data()
    model, plain = Tagger(), Tagger()
    train_plainly(plain, criterion, x, y)
    with sharded.running(comm, split_batches=True) as run:
        wrapped = nn.parallel.DistributedDataParallel(model)
        optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
        wrapped, optimizer, loader = run.prepare(wrapped, optimizer, DataLoader(TensorDataset(x, y), BATCH))
        for _ in run.epochs(1):
            for rows, labels in loader:
                optimizer.zero_grad()
                run.backward(criterion(wrapped(rows), labels))
                optimizer.step()
    torch.testing.assert_close(as_vector(model), as_vector(plain), rtol=0, atol=1e-10)


@pytest.mark.parametrize("habit", ["scaler", "closure"])
def body_the_loss_is_scaled_or_evaluated_again(comm, habit):
    def train(run):
        model = Tagger()
        is_closure = habit == "closure"
        make = partial(torch.optim.LBFGS, max_iter=3, line_search_fn="strong_wolfe") if is_closure else torch.optim.SGD
        optimizer = make(model.parameters(), 0.1)
        scaler = torch.amp.GradScaler("cpu", enabled=not is_closure)
        loader = DataLoader(TensorDataset(*make_data()), BATCH)
        model, optimizer, loader, scaler = run.prepare(model, optimizer, loader, scaler)
        for _ in run.epochs(1):
            for rows, labels in loader:

                def closure(rows=rows, labels=labels):
                    optimizer.zero_grad()
                    loss = LOSSES["class weights"](model(rows), labels)
                    run.backward(scaler.scale(loss))
                    return loss

                if is_closure:
                    optimizer.step(closure)
                else:
                    closure()
                    scaler.step(optimizer)
                    scaler.update()
        return as_vector(model)

    with running(comm, split_batches=True) as run:
        weights = train(run)
    torch.testing.assert_close(weights, train(Alone()), rtol=0, atol=1e-9)
