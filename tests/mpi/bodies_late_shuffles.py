"""Workers that share the batches of a `generate_data` get the same order, whenever it draws its random numbers."""

from __future__ import annotations

import random
from typing import TYPE_CHECKING

import numpy as np
import pytest
import torch

import nnlo
from tests.mpi.bodies import bodies_test
from tests.support.rank_files import shared_folder
from tests.support.stateful_generators import BATCH, SAMPLES, X, Y, interrupt, record_warnings, train

if TYPE_CHECKING:
    from mpi4py import MPI

pytestmark = pytest.mark.slow
test = bodies_test(ranks=(3,), seconds=90, others=())

EPOCHS = 4
MODES = {
    "synchronous": {"synchronous": True},
    "asynchronous": {"synchronous": False},
    "split": {"split_batches": True},
    "allreduce": {"mode": "allreduce", "master_trains": True},
    "gossip": {"mode": "dsgd"},
}
#: Each returns the next order of a `Shuffler`.
SHUFFLES = {
    "numpy": lambda data: np.random.permutation(SAMPLES),
    "numpy in place": lambda data: np.random.shuffle(data.order) or data.order,
    "python in place": lambda data: random.shuffle(data.order) or data.order,
    "torch": lambda data: data.order[torch.randperm(SAMPLES).numpy()],
    "own in place": lambda data: data.rng.shuffle(data.order) or data.order,
}
MOMENTS = ["before", "within", "after", "later epochs", "set_epoch"]


class Shuffler(nnlo.Data):
    """Notes the rows of each epoch in `passes`."""

    def __init__(self, shuffle, moment, seed=1):
        super().__init__(BATCH)
        self.shuffle = shuffle
        self.moment = moment
        self.order = np.arange(SAMPLES)
        self.rng = np.random.default_rng(seed)
        self.epoch = 0
        self.passes = {}

    def shuffle_at(self, moment):
        if moment == self.moment:
            self.order = SHUFFLES[self.shuffle](self)

    def set_epoch(self, epoch):
        self.epoch = epoch
        self.shuffle_at("set_epoch")

    def generate_data(self):
        self.shuffle_at("before")
        if self.epoch:
            self.shuffle_at("later epochs")
        rows = []
        for start in range(0, SAMPLES, BATCH):
            batch = self.order[start : start + BATCH].tolist()
            rows += batch
            yield X[batch], Y[batch]
            if not start:
                self.shuffle_at("within")
        self.passes[self.epoch] = rows
        self.shuffle_at("after")


class CountedShuffler(Shuffler):
    def count_data(self):
        return SAMPLES


def gather(comm, texts):
    return [text for own in comm.allgather(texts) for text in own]


def assert_same_orders(comm, data, epochs):
    for epoch in epochs:
        orders = [rows for rows in comm.allgather(data.passes.get(epoch)) if rows]
        assert len(orders) >= 2
        assert all(rows == orders[0] for rows in orders)


def check_training(comm, data, mode):
    np.random.seed(comm.rank)
    random.seed(comm.rank)
    with record_warnings() as texts:
        train(comm, data, files=[], epochs=EPOCHS, **MODES[mode])
    assert gather(comm, texts) == []
    assert_same_orders(comm, data, [1, 2])
    assert any(comm.allgather(data.passes.get(1) != data.passes.get(2)))


@pytest.mark.sampled(1)
@pytest.mark.parametrize("mode", list(MODES))
def body_a_shuffle_after_a_pass_that_is_not_probed(comm: MPI.Intracomm, mode) -> None:
    check_training(comm, CountedShuffler("numpy", "after"), mode)


def body_a_counting_pass_that_shuffles_in_place_is_not_taken_for_a_shard_by_rank(comm: MPI.Intracomm) -> None:
    check_training(comm, Shuffler("numpy in place", "after"), "synchronous")


def body_set_epoch_shuffles_as_often_on_a_rank_0_that_trains(comm: MPI.Intracomm) -> None:
    check_training(comm, Shuffler("python in place", "set_epoch"), "split")


@pytest.mark.sampled(1)
@pytest.mark.parametrize("mode", list(MODES))
@pytest.mark.parametrize("shuffle", list(SHUFFLES))
@pytest.mark.parametrize("moment", MOMENTS)
@pytest.mark.parametrize("counts", [False, True])
def body_any_draw_gives_all_workers_one_order(comm: MPI.Intracomm, mode, shuffle, moment, counts) -> None:
    check_training(comm, (CountedShuffler if counts else Shuffler)(shuffle, moment), mode)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("mode", list(MODES))
def body_orders_that_still_differ_are_named_once(comm: MPI.Intracomm, mode) -> None:
    with record_warnings() as texts:
        train(comm, CountedShuffler("own in place", "after", seed=comm.rank), files=[], **MODES[mode])
    assert ["in epoch 2, so sharding them loses samples" in text for text in gather(comm, texts)] == [True]


@pytest.mark.parametrize("mode", ["synchronous", "gossip"])
def body_workers_with_their_own_samples_are_not_compared(comm: MPI.Intracomm, mode) -> None:
    data = CountedShuffler("own in place", "after", seed=comm.rank)
    data.shards_itself = True
    with record_warnings() as texts:
        train(comm, data, files=[], **MODES[mode])
    assert gather(comm, texts) == []


class Uneven(CountedShuffler):
    """Has one batch more for the first worker, so that the others end a pass a step earlier."""

    def generate_data(self):
        yield X[:BATCH], Y[:BATCH]
        yield from super().generate_data()

    def count_data(self):
        return SAMPLES + BATCH


@pytest.mark.sampled(1)
@pytest.mark.parametrize("mode", ["synchronous", "gossip"])
def body_workers_that_resume_in_different_epochs_keep_one_order(comm: MPI.Intracomm, mode) -> None:
    options = {"files": [], "epochs": 6, **MODES[mode]}
    data = Uneven("numpy in place", "after")
    with shared_folder(comm) as folder, record_warnings() as texts:
        options = interrupt(comm, Uneven("numpy in place", "after"), folder, 2 * (SAMPLES + BATCH), **options)
        train(comm, data, **options)
    assert_same_orders(comm, data, [4])
    assert [text for text in gather(comm, texts) if "loses samples" in text] == []


class Teacher(CountedShuffler):
    """Yields within the contexts in which a teacher model would label its batches."""

    def generate_data(self):
        with torch.no_grad(), torch.autocast("cpu", torch.bfloat16):
            yield from super().generate_data()


@pytest.mark.parametrize("mode", ["synchronous", "split"])
def body_a_context_around_yield_stays_out_of_the_step(comm: MPI.Intracomm, mode) -> None:
    seen = set()

    def step(model, batch):
        seen.add((torch.is_grad_enabled(), torch.is_autocast_enabled("cpu")))
        return torch.nn.functional.cross_entropy(model(batch[0]), batch[1])

    train(comm, Teacher("numpy", "after"), files=[], step=step, loss=None, **MODES[mode])
    assert set(gather(comm, seen)) == {(True, False)}
