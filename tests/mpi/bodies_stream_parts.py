"""Streams whose batches have no row for each sample, with split batches on real ranks, against a plain loop."""

import pytest
import torch

import nnlo
from nnlo.errors import OptionsError
from tests.mpi.bodies import bodies_test
from tests.support import sequence_streams as streams
from tests.support.loops import assert_close, running
from tests.support.sequence_streams import SIZE, Recurrent, compute_loss, load, load_ready, step_manually, train_plainly

test = bodies_test(ranks=(3,))


def train(run, loader):
    model = Recurrent()
    model, optimizer, loader = run.prepare(model, torch.optim.SGD(model.parameters(), 0.1), loader)
    for _ in run.epochs(2):
        for batch in loader:
            optimizer.zero_grad()
            run.backward(compute_loss(model, batch))
            optimizer.step()
    return model.state_dict()


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("name", "processes"), [("pack", 0), ("put_time_first", 0), ("pack", 1)])
def body_a_loop_collates_each_workers_samples(comm, name, processes):
    collate = getattr(streams, name)
    with running(comm, split_batches=True) as run:
        found = train(run, load(collate, num_workers=processes))
    assert_close(found, train_plainly(load(collate)))


def body_a_loop_refuses_to_cut_the_time(comm):
    with running(comm, split_batches=True) as run, pytest.raises(OptionsError, match="a GRU takes the first axis"):
        model = run.prepare(Recurrent())
        compute_loss(model, run.split(next(iter(load_ready(SIZE)))))


def body_a_loop_refuses_ready_batches_with_as_many_steps_as_samples(comm):
    with (
        running(comm, split_batches=True, batch=SIZE) as run,
        pytest.raises(OptionsError, match="put the samples first"),
    ):
        train(run, load_ready(SIZE))


@pytest.mark.sampled(2)
@pytest.mark.parametrize(("is_manual", "master_trains"), [(False, True), (True, True), (True, False)])
def body_fit_computes_ready_batches_whole(comm, is_manual, master_trains):
    model = Recurrent()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    options = {"step": step_manually if is_manual else compute_loss, "master_trains": master_trains}
    nnlo.fit(model, load_ready(9), optimizer=optimizer, epochs=2, split_batches=True, comm=comm, **options)
    assert_close(model.state_dict(), train_plainly(load_ready(9)))


class Normalised(Recurrent):
    def __init__(self):
        super().__init__()
        self.norm = torch.nn.SyncBatchNorm(SIZE, dtype=torch.float64)

    def forward(self, x, tags_steps):
        return super().forward(self.norm(x), tags_steps)


def body_a_sync_batchnorm_does_not_wait_for_resting_workers(comm):
    model = Normalised()
    options = {"optimizer": "sgd", "lr": 0.1, "epochs": 2, "split_batches": True, "collective_backend": "torch"}
    nnlo.fit(model, load_ready(9), step=compute_loss, comm=comm, **options)
    assert_close(model.state_dict(), train_plainly(load_ready(9), Normalised))
