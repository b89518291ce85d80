"""Streams under the default group that nnlo starts on GPUs, for which gloo stands here."""

from __future__ import annotations

import os
import random
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, IterableDataset

import nnlo
from nnlo.errors import OptionsError
from tests.mpi.bodies import bodies_test
from tests.support.rank_files import shared_folder

pytestmark = pytest.mark.slow
test = bodies_test(ranks=(2,), seconds=60, sampled=True)

X = torch.randn(24, 4, generator=torch.Generator().manual_seed(0))
Y = X[:, :1]


class CountingStream(IterableDataset):
    """Each pass leaves its trace in a counter, in a counter of a part, and in a list."""

    def __init__(self):
        self.epoch = 0
        self.shuffler = SimpleNamespace(passes=0)
        self.rows = list(range(len(X)))

    def __iter__(self):
        random.Random(100 * self.epoch + self.shuffler.passes).shuffle(self.rows)
        self.epoch += 1
        self.shuffler.passes += 1
        return zip(X[self.rows], Y[self.rows], strict=True)


class StreamWithEpochs(CountingStream):
    def set_epoch(self, epoch):
        self.epoch = epoch


def train(comm, backend, data, validation=None, **options):
    torch.manual_seed(0)
    model = nn.Linear(4, 1)
    options = {"epochs": 2, "split_batches": True, "verbose": False, **options}
    nnlo.fit(model, data, validation, loss="mse", optimizer="sgd", lr=0.05, collective_backend=backend, **options)
    return model.weight.detach()


@pytest.mark.sampled(1)
@pytest.mark.parametrize("processes", [0, 1])
@pytest.mark.parametrize("has_set_epoch", [False, True])
def body_a_stream_that_counts_its_passes_keeps_its_order_also_after_a_resume(comm, has_set_epoch, processes):
    def train_and_resume(backend):
        kind = StreamWithEpochs if has_set_epoch else CountingStream
        with shared_folder(comm) as folder:
            for epochs in (1, 3):
                loader = DataLoader(kind(), 6, num_workers=processes)
                yield train(comm, backend, loader, epochs=epochs, checkpoint=folder, restore="auto")

    torch.testing.assert_close(list(train_and_resume("torch")), list(train_and_resume("mpi")))


def body_whole_batches_keep_their_order_and_a_validation_stream_may_count_its_passes(comm):
    def train_in_turn(backend):
        options = {"split_batches": False, "mode": "allreduce", "master_trains": True, "epochs": 1}
        return train(comm, backend, DataLoader(CountingStream(), 6), DataLoader(CountingStream(), 12), **options)

    torch.testing.assert_close(train_in_turn("torch"), train_in_turn("mpi"))


class CountingShards(CountingStream):
    def __iter__(self):
        samples = list(super().__iter__())
        return iter(samples[dist.get_rank() :: dist.get_world_size()] if dist.is_initialized() else samples)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("processes", [0, 1])
def body_a_stream_that_counts_its_passes_may_shard_itself_by_the_group(comm, processes):
    loader = DataLoader(CountingShards(), 6, num_workers=processes)
    options = {"loss": "mse", "epochs": 1, "collective_backend": "torch", "verbose": False}
    history = nnlo.fit(nn.Linear(4, 1), loader, mode="allreduce", master_trains=True, **options)
    assert comm.rank or history["train_samples"] == len(X)
    with pytest.raises(OptionsError, match=r"other batches on each worker.*nodesplitter=None"):
        nnlo.fit(nn.Linear(4, 1), loader, split_batches=True, **options)


class StreamForOneNode(IterableDataset):
    """Fails in a group, as webdataset's default node splitter does."""

    def __iter__(self):
        if dist.is_initialized():
            raise ValueError("add a splitter")
        return zip(X, Y, strict=True)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("processes", [0, 1])
@pytest.mark.parametrize("name", ["training", "validation"])
def body_a_stream_that_fails_in_the_group_is_refused_with_the_cures(comm, name, processes):
    loader = DataLoader(StreamForOneNode(), 6, num_workers=processes)
    data = [loader] if name == "training" else [(X, Y), loader]
    message = rf"{name} stream fails .*add a splitter.*nodesplitter=None.*backend.{{1,2}}mpi"
    with pytest.raises(OptionsError, match=message):
        train(comm, "torch", *data)
    assert not dist.is_initialized()


def body_the_rank_does_not_fork_once_the_group_exists(comm):
    in_group = []
    fork = os.fork
    loaders = (DataLoader(CountingShards(), 6, num_workers=1), DataLoader(CountingStream(), 6, num_workers=1))
    with mock.patch("os.fork", lambda: in_group.append(dist.is_initialized()) or fork()):
        train(comm, "torch", *loaders, split_batches=False, mode="allreduce", master_trains=True)
    assert in_group == [False, False]
