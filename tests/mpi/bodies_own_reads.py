"""nnlo's own reads leave the user's data in the same state on all ranks."""

from __future__ import annotations

import logging.handlers
import random
from typing import TYPE_CHECKING

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, Dataset, IterableDataset, Sampler

import nnlo
from nnlo.logs import LOG
from tests.mpi.bodies import bodies_test
from tests.support.rank_files import shared_folder
from tests.support.torchscript import EXPORT_FORMAT

if TYPE_CHECKING:
    from mpi4py import MPI

pytestmark = pytest.mark.slow
test = bodies_test(ranks=(3,), seconds=90, others=())

SAMPLES = 26
BATCH = 6
X = torch.arange(SAMPLES * 3.0, dtype=torch.float64).view(SAMPLES, 3).cos()
Y = torch.arange(SAMPLES) % 3
GENERATORS = {
    "numpy": (lambda: np.random.default_rng(7), lambda generator: generator.permutation(SAMPLES)),
    "legacy": (lambda: np.random.RandomState(7), lambda generator: generator.permutation(SAMPLES)),
    "python": (lambda: random.Random(7), lambda generator: generator.sample(range(SAMPLES), SAMPLES)),
    "torch": (lambda: torch.Generator().manual_seed(7), lambda one: torch.randperm(SAMPLES, generator=one)),
}


class Shuffled(nnlo.Data):
    """Shuffles with a generator that it holds."""

    def __init__(self, generator, permute):
        super().__init__(BATCH)
        self.settings = {"generator": generator}
        self.permute = permute

    def generate_data(self):
        for rows in torch.as_tensor(self.permute(self.settings["generator"])).split(BATCH):
            yield X[rows], Y[rows]


def make_model():
    torch.manual_seed(0)
    return nn.Linear(3, 3, dtype=torch.float64)


def fit(comm, model, data, *val_data, **options):
    options = {"split_batches": True, "loss": "cross_entropy", "optimizer": "sgd", "lr": 0.5, "epochs": 3} | options
    return nnlo.fit(model, data, *val_data, comm=comm, verbose=False, **options)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("kind", list(GENERATORS))
def body_a_held_generator_gives_the_weights_of_plain_torch(comm: MPI.Intracomm, kind) -> None:
    make, permute = GENERATORS[kind]
    expected = make_model()
    optimizer = torch.optim.SGD(expected.parameters(), 0.5)
    plain = Shuffled(make(), permute)
    for _ in range(3):
        for x, y in plain.generate_data():
            optimizer.zero_grad()
            F.cross_entropy(expected(x), y).backward()
            optimizer.step()
    model = make_model()
    shared = make()
    with shared_folder(comm) as folder:
        options = {"output": folder, "validate_every": 2, "model_accuracy": True}
        fit(comm, model, Shuffled(shared, permute), Shuffled(shared, permute), **options)
    torch.testing.assert_close(model.weight, expected.weight)


class Counting(IterableDataset):
    """Each pass has another order, by the number of passes before it."""

    reads = 0

    def __iter__(self):
        self.reads += 1
        return ((X[row], Y[row]) for row in np.random.default_rng(self.reads).permutation(SAMPLES))


class CountingSamples(Dataset):
    reads = 0

    def __len__(self):
        return SAMPLES

    def __getitem__(self, row):
        self.reads += 1
        return X[row], Y[row]


@pytest.mark.sampled(2)
@pytest.mark.parametrize("case", ["split", "in turn", "with a server", "collated whole"])
def body_all_workers_read_equally_often(comm: MPI.Intracomm, case) -> None:
    dataset = CountingSamples() if case == "collated whole" else Counting()
    options = {
        "split": {},
        "in turn": {"split_batches": False, "mode": "allreduce", "master_trains": True},
        "with a server": {"split_batches": False, "synchronous": True},
        "collated whole": {"collate_whole": True},
    }[case]
    model = nn.LazyLinear(3, dtype=torch.float64)
    with shared_folder(comm) as folder:
        options |= {"output": folder, "class_weights": "balanced", "export": EXPORT_FORMAT}
        fit(comm, model, DataLoader(dataset, BATCH), **options)
    reads = comm.allgather(dataset.reads)
    assert len(set(reads[case == "with a server" :])) == 1, reads


class Drifting(Sampler):
    """The rows in an order that depends on the rank from the second epoch on."""

    def __init__(self, rank):
        self.rank = rank
        self.epoch = 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __len__(self):
        return SAMPLES

    def __iter__(self):
        return iter(np.random.default_rng(self.rank * self.epoch).permutation(SAMPLES).tolist())


class DriftingStream(Drifting, IterableDataset):
    def __iter__(self):
        return ((X[row], Y[row]) for row in super().__iter__())


def make_drifting(rank, kind):
    if kind == "stream":
        return DataLoader(DriftingStream(rank), BATCH)
    return DataLoader(CountingSamples(), BATCH, sampler=Drifting(rank))


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("kind", "splits"), [("stream", False), ("stream", True), ("sampler", False), ("sampler", True)]
)
def body_batches_that_differ_in_a_later_epoch_are_named(comm: MPI.Intracomm, kind, splits) -> None:
    handler = logging.handlers.BufferingHandler(100)
    LOG.addHandler(handler)
    try:
        fit(comm, make_model(), make_drifting(comm.rank, kind), split_batches=splits, mode="allreduce")
    finally:
        LOG.removeHandler(handler)
    texts = [record.getMessage() for record in handler.buffer]
    assert comm.allreduce(sum("other batches on each worker in epoch 2" in text for text in texts)) == 1
