"""Each model of the table trains and resumes on two ranks, against plain torch."""

from __future__ import annotations

import pytest
import torch
from torch import nn
from torch.nn.parameter import is_lazy
from torch.utils.data import DataLoader

import nnlo
from tests.integration.models import workloads
from tests.mpi.bodies import bodies_test
from tests.support.loops import Alone, assert_alike_on_all, assert_close, batches, classify, running, train
from tests.support.rank_files import shared_folder

test = bodies_test(ranks=(2,), seconds=120, others=())


def build(name, rank=0):
    """The workload; only rank 0 has the right parameters."""
    torch.manual_seed(0)
    workload = getattr(workloads, name)()
    for parameter in workload.model.parameters():
        if rank and not is_lazy(parameter):
            parameter.detach().mul_(2)
    return workload


def make_loader(workload):
    """The last batch is short, and the parts are unequal."""
    return DataLoader(workload.samples, 11, collate_fn=workload.collate)


def run_loop(run, workload, model, epochs):
    model, optimizer, loader = run.prepare(model, workload.optimizer(model), make_loader(workload))
    for _ in run.epochs(epochs):
        for batch in loader:
            optimizer.zero_grad()
            has_tokens = isinstance(batch, dict) and "labels" in batch
            run.backward(workload.loss(model, batch), (batch["labels"][:, 1:] >= 0).sum() if has_tokens else None)
            optimizer.step()


def by_loop(comm, workload, model, epochs, **options):
    with running(comm, **options) as run:
        run_loop(run, workload, model, epochs)


def by_fit(comm, workload, model, epochs, **options):
    options |= {"optimizer": workload.optimizer(model), "verbose": False, **workload.arguments}
    nnlo.fit(model, make_loader(workload), epochs=epochs, comm=comm, **options)


def read_tensors(model):
    return {name: tensor.to_dense() for name, tensor in (*model.named_parameters(), *model.named_buffers())}


@pytest.mark.sampled(1)
@pytest.mark.parametrize("way", ["fit", "loop"])
@pytest.mark.parametrize("name", [make.__name__ for make in workloads.TABLE])
def body_a_model_trains_and_resumes(comm, name, way):
    expected = build(name)
    run_loop(Alone(), expected, expected.model, 2)
    train_by = {"fit": by_fit, "loop": by_loop}[way]
    first = build(name, comm.rank)
    second = build(name, comm.rank)
    with shared_folder(comm) as folder:
        options = {"split_batches": True, "checkpoint": folder, "sync_batchnorm": first.has_batch_norm or None}
        train_by(comm, first, first.wrap(first.model), 1, **options)
        train_by(comm, second, second.model, 2, restore=folder, **options)
    assert_close(read_tensors(second.model), read_tensors(expected.model))


@pytest.mark.parametrize("counter", ["epochs", "range"])
def body_lazy_layers_draw_the_same_weights_on_all_workers(comm, counter):
    """The first step is that of the whole batch for the weights that the first forward pass has drawn."""
    torch.manual_seed(comm.rank)
    model = nn.Sequential(nn.LazyLinear(3))
    with running(comm, split_batches=True) as run:
        model, optimizer, loader = run.prepare(model, torch.optim.SGD(model.parameters(), 0.1), batches(9, 9))
        for _ in run.epochs(1) if counter == "epochs" else range(1):
            for batch in loader:
                loss = classify(model, batch)
                expected = nn.Sequential(nn.Linear(6, 3))
                expected.load_state_dict(model.state_dict())
                run.backward(loss)
                optimizer.step()
        assert_alike_on_all(run, expected.state_dict())
    classify(expected, next(iter(batches(9, 9)))).backward()
    torch.optim.SGD(expected.parameters(), 0.1).step()
    assert_close(model.state_dict(), expected.state_dict())


class Averaging(nn.Linear):
    """Keeps moving averages of its inputs: one in place, one by assignment, and one that it resizes."""

    def __init__(self):
        super().__init__(6, 3)
        for name, size in (("written", 6), ("assigned", 6), ("resized", 1)):
            self.register_buffer(name, torch.zeros(size))

    def forward(self, x):
        self.written.lerp_(x.mean(0), 0.5)
        self.assigned = self.assigned.lerp(x.mean(0), 0.25)
        self.resized.resize_(40).fill_(7)
        return super().forward(x)


def body_a_loop_averages_the_buffers_beside_a_resized_one(comm):
    def train_in(run):
        torch.manual_seed(0)
        return train(run, Averaging(), batches(9, 27))

    with running(comm, split_batches=True) as run:
        state = train_in(run)
    assert_close(state, train_in(Alone()))
