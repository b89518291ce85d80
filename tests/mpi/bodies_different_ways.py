"""Split batches whose parts reach different BatchNorm layers, on three real ranks, against plain torch."""

from __future__ import annotations

from contextlib import contextmanager
from unittest import mock

import pytest
import torch
import torch.nn.functional as F

import nnlo
from nnlo.comm.torch_group import TorchGroup
from nnlo.roles.peers.collective import CollectiveWorker
from tests.mpi.bodies import bodies_test
from tests.support.loops import Alone, running, train
from tests.support.norms import assert_exact, network
from tests.support.placed_ranks import place
from tests.support.ways import WIDTH, Network, make_loader, make_optimizer, step, train_by_torch

test = bodies_test(ranks=(3,), seconds=60, others=())

#: Each layer fills a bucket.
BUCKETS = {"bucket_mib": WIDTH**2 * 8 / 2**20}


def fit(comm, model, **options):
    defaults = {"step": step, "optimizer": make_optimizer, "epochs": 1, "split_batches": True, "verbose": False}
    return nnlo.fit(model, make_loader(), comm=comm, **{**defaults, **options})


def check(comm, way, tolerance=1e-9, **options):
    model = Network(way)
    history = fit(comm, model, **options)
    expected, means = train_by_torch(way)
    torch.testing.assert_close(model.state_dict(), expected.state_dict(), rtol=0, atol=tolerance)
    if comm.rank == 0:
        assert history["epochs"][0]["loss"] == pytest.approx(means["loss"], abs=tolerance)


@contextmanager
def blocking_starts():
    """A sum by torch.distributed returns only once all ranks have started it, as in torch's debug mode."""
    start = TorchGroup.all_reduce

    def block(group, vector):
        torch.distributed.barrier(group._own)
        return start(group, vector)

    with mock.patch.object(TorchGroup, "all_reduce", block):
        yield


def body_one_host_gives_the_result_of_one_process(comm):
    check(comm, "only layer")


@pytest.mark.sampled(1)
@pytest.mark.parametrize("compress", [None, "fp16"])
def body_buckets_have_left_before_the_difference_shows(comm, compress):
    early = []
    undo = CollectiveWorker._undo_exchange

    def note(worker):
        early.append(worker._reducer.has_early_sums)
        return undo(worker)

    def counted_step(model, batch):
        """With `samples`, the workers do not compare their terms, which would show the difference in time."""
        return {**step(model, batch), "samples": len(batch[0])}

    options = {"step": counted_step, "compress": compress, **BUCKETS}
    with mock.patch.object(CollectiveWorker, "_undo_exchange", note):
        check(place(comm, [0, 0, 1]), "no second loss", 1e-3 if compress else 1e-9, **options)
    assert len(early) == 3 and any(comm.allgather(any(early[:2])))


@pytest.mark.sampled(1)
@pytest.mark.parametrize("way", ["last layer", "no second loss"])
def body_starting_a_bucket_may_block(comm, way):
    with blocking_starts():
        check(comm, way, collective_backend="torch", **BUCKETS)


def body_starting_a_bucket_may_block_beside_a_gather(comm):
    def gather_all(model, batch):
        output, y = nnlo.gather((model.head(model.stem(batch[0])), batch[1]))
        return F.cross_entropy(output - output.mean(0), y)

    model, expected = Network("plain"), Network("plain")
    with blocking_starts():
        fit(comm, model, step=gather_all, sync_batchnorm=False, collective_backend="torch", **BUCKETS)
    optimizer = make_optimizer(expected)
    for batch in make_loader():
        optimizer.zero_grad()
        gather_all(expected, batch).backward()
        optimizer.step()
    assert_exact(model.state_dict(), expected.state_dict())


def body_a_step_may_call_its_optimizers(comm):
    def manual_step(model, batch, optimizers):
        optimizers[0].zero_grad()
        result = step(model, batch)
        result["loss"].backward()
        optimizers[0].step()
        return result

    check(comm, "last layer", step=manual_step, optimizer=lambda model: [make_optimizer(model)])


def body_in_a_loop_rows_without_labels_give_their_gradient(comm):
    def classify_flagged(model, batch):
        x, y = batch
        known = x[:, 5] > 0
        return F.cross_entropy(model(x)[known], y[known]), int(known.sum())

    with running(comm, split_batches=True) as run:
        state = train(run, network(), make_loader(), loss=classify_flagged)
    assert_exact(state, train(Alone(), network(), make_loader(), loss=classify_flagged))
