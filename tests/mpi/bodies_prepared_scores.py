"""`nnlo.evaluate` and `nnlo.predict` cover all samples of a prepared loader, and leave its run as it is."""

import itertools
from unittest.mock import patch

import pytest
import torch
from torch import nn
from torch.utils.data import (
    DataLoader,
    DistributedSampler,
    IterableDataset,
    SubsetRandomSampler,
    TensorDataset,
)

import nnlo
from nnlo.errors import OptionsError
from nnlo.loop.distributed.process_group import end_process_group
from tests.mpi.bodies import bodies_test
from tests.support import sharded
from tests.support.loops import classify, dataset, momentum_sgd, network, running

test = bodies_test(ranks=(3,), sampled=True)

X, Y, _ = dataset(47).tensors
SAMPLES = TensorDataset(X, Y)


class Stream(IterableDataset):
    def __iter__(self):
        return iter(SAMPLES)


class AskingStream(IterableDataset):
    def __iter__(self):
        info = nnlo.get_worker_info()
        return itertools.islice(SAMPLES, info.id, None, info.num_workers)


class OwnShard(IterableDataset):
    shards_itself = True

    def __init__(self, comm):
        self.rows = range(comm.rank, len(X), comm.size)

    def __iter__(self):
        return (SAMPLES[row] for row in self.rows)


class Negating(DataLoader):
    def __iter__(self):
        for x, y in super().__iter__():
            yield -x, y


class GrowingBatches:
    """Each pass has larger batches, so one pass too many changes the training."""

    size = 11

    def __iter__(self):
        self.size += 1
        return (rows.tolist() for rows in torch.arange(len(X)).split(self.size))


class Endless:
    def __iter__(self):
        return itertools.cycle(range(len(X)))


LOADERS = {
    "distributed": lambda comm: DataLoader(SAMPLES, 12, sampler=DistributedSampler(SAMPLES, comm.size, comm.rank)),
    "plain": lambda _: DataLoader(SAMPLES, 12),
    "generator": lambda _: DataLoader(SAMPLES, 12, shuffle=True, generator=torch.Generator().manual_seed(1)),
    "subset": lambda _: DataLoader(SAMPLES, 12, sampler=SubsetRandomSampler(range(len(X)))),
    "processes": lambda _: DataLoader(SAMPLES, 12, num_workers=1, persistent_workers=True),
    "batch_sampler": lambda _: DataLoader(SAMPLES, batch_sampler=GrowingBatches()),
    "sampler_of_batches": lambda _: DataLoader(SAMPLES, None, sampler=GrowingBatches()),
    "subclass": lambda _: Negating(TensorDataset(-X, Y), 12, shuffle=True),
    "stream": lambda _: DataLoader(Stream(), 12),
    "asking_stream": lambda _: DataLoader(AskingStream(), 12),
    "ready_batches": lambda _: DataLoader(list(DataLoader(SAMPLES, 12)), None),
}


def check_scores(model, loader):
    loss = nnlo.evaluate(model, loader)["loss"]
    outputs = nnlo.predict(model, loader)
    model.eval()
    with torch.no_grad():
        assert loss == pytest.approx(classify(model, (X, Y)).item(), rel=1e-5)
        torch.testing.assert_close(outputs, model(X))
    model.train()


def train(comm, kind, look, **options):
    """Train, and call `look` before, within and after the run. Return the weights; None on a server."""
    state = None
    with patch("nnlo.comm._find_default_comm", lambda: comm), running(comm, seed=1, **options) as run:
        model = network(nn.BatchNorm1d(8), nn.Dropout())
        model, optimizer, loader = run.prepare(model, momentum_sgd(model), LOADERS[kind](comm))
        look(model, loader)
        for _ in run.epochs(2):
            for number, batch in enumerate(loader):
                optimizer.zero_grad()
                run.backward(classify(model, batch))
                optimizer.step()
                if number == 0:
                    look(model, loader)
            look(model, loader)
        run.finish()
        look(model, loader)
        state = model.state_dict()
    return state


def check_training(comm, kind, **options):
    expected = train(comm, kind, lambda *_: None, **options)
    torch.testing.assert_close(train(comm, kind, check_scores, **options), expected, rtol=0, atol=0)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("kind", list(LOADERS))
def body_each_sample_counts_once(comm, kind):
    check_training(comm, kind)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("kind", ["distributed", "generator", "stream"])
def body_split_batches(comm, kind):
    check_training(comm, kind, split_batches=True)


def body_workers_keep_weights_of_their_own(comm):
    check_training(comm, "plain", mode="local", sync_every=2)


def body_no_worker_waits_for_a_server(comm):
    train(comm, "plain", check_scores, mode="downpour")


@pytest.mark.parametrize("call", ["evaluate", "predict"])
def body_a_shard_is_refused(comm, call):
    with running(comm) as run:
        loader = run.prepare(DataLoader(OwnShard(comm), 12), train=False)
        with pytest.raises(OptionsError, match="prepared loader shards itself"):
            getattr(nnlo, call)(network(), loader, comm=comm)


def body_each_rank_may_predict_its_own_shard(comm):
    from mpi4py import MPI

    with running(comm, split_batches=True) as run:
        model = network()
        loader = run.prepare(DataLoader(SAMPLES, 12), train=False)
        with patch("nnlo.api.warn_once") as warn:
            outputs = nnlo.predict(model, loader, comm=MPI.COMM_SELF)
        torch.testing.assert_close(outputs, torch.cat([model(x) for x, _ in loader]))
        assert comm.allreduce(len(outputs)) == len(X)
        assert "give its dataset" in warn.call_args.args[0]


def body_a_script_with_a_process_group(comm):
    try:
        check_training(comm, "distributed", process_group=True)
    finally:
        end_process_group()  # which would outlive the run, and change the later bodies of this job


def body_a_sampler_of_one_shard_is_refused(comm):
    with sharded.running(comm) as run:
        loader = run.prepare(DataLoader(SAMPLES, 12, sampler=range(comm.rank, len(X), comm.size)), train=False)
        with pytest.raises(OptionsError, match="prepared loader shards itself"):
            nnlo.evaluate(network(), loader, comm=comm)


def body_an_endless_sampler_is_refused(comm):
    with running(comm) as run:
        loader = run.prepare(DataLoader(SAMPLES, 12, sampler=Endless()))
        with pytest.raises(OptionsError, match="seems endless"):
            nnlo.evaluate(network(), loader, comm=comm)
