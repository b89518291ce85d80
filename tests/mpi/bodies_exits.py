"""A loop that exits with a code other than 0 leaves a checkpoint from which the next job skips no batch."""

import copy
import itertools
import math
import sys
from collections import Counter

import pytest
import torch

import nnlo
from tests.mpi.bodies import bodies_test
from tests.support import loops
from tests.support.rank_files import shared_folder

test = bodies_test(ranks=(1, 3), sampled=True)

SAMPLES = 72
EPOCHS = 4
FIXED_STEPS = 4


class Job:
    """A job whose loop calls `visit(job, place)`, which may exit. An epoch has six batches for each worker.

    Attributes:
        seen: The numbers of the samples that this worker has taken a step on.
        weights: The final weights; None after an exit.
        code: The exit code.
    """

    def __init__(self, comm, kind, visit=lambda job, place: None, every=1, **options):
        self.visit = visit
        self.every = every
        self.seen = []
        self.pending = []
        self.batches = 0
        self.code = 0
        self.weights = None
        self.run = nnlo.init(comm=comm, verbose=False, seed=1, **options)
        size = 12 if options.get("split_batches") else 12 // self.run.num_workers
        try:
            with self.run:
                self.train(kind, loops.batches(size, SAMPLES, shuffle=True))
            self.weights = copy.deepcopy(self.model.state_dict())
        except SystemExit as end:
            self.code = end.code
        self.run._disconnect()

    def train(self, kind, loader):
        self.model = loops.network()
        self.optimizer = loops.momentum_sgd(self.model)
        _, _, loader, scheduler = self.run.prepare(self.model, self.optimizer, loader, loops.halving(self.optimizer))
        cycled = loops.cycle(loader)
        if kind == "steps":
            for step in self.run.steps(6 * EPOCHS):
                self.visit(self, "start")
                self.take_step(next(cycled), step)
            return
        for _ in self.run.epochs(EPOCHS):
            self.visit(self, "start")
            source = {"cycled": cycled, "twice": itertools.chain(loader, loader)}.get(kind, loader)
            for batch in itertools.islice(source, FIXED_STEPS if kind in ("cut", "cycled") else None):
                self.take_step(batch, self.run.batch_index if self.every > 1 else 0)
            scheduler.step()
            self.visit(self, "end")

    def take_step(self, batch, index):
        self.visit(self, "fetched")
        steps = (index + 1) % self.every == 0
        with self.run.no_sync(not steps):
            loss = loops.classify(self.model, batch)
            loss.register_hook(lambda _: self.visit(self, "hook"))
            self.run.backward(loss)
        self.pending += batch[2].tolist()
        self.batches += 1
        self.visit(self, "backward")
        if steps:
            self.optimizer.step()
            self.optimizer.zero_grad()
            self.seen += self.pending
            self.pending = []
        self.visit(self, "step")


def exit_at(batches, wanted, before=lambda job: None):
    """Return a `visit` that exits with 85 at the place `wanted`, once the job has trained on so many batches."""

    def visit(job, place):
        if place == wanted and job.batches >= batches:
            before(job)
            sys.exit(85)

    return visit


def list_checkpoints(comm, folder):
    comm.barrier()
    return sorted(path.name for path in folder.glob("0*"))


def count_samples(comm, *jobs):
    return Counter(number for part in comm.allgather([job.seen for job in jobs]) for seen in part for number in seen)


@pytest.mark.sampled(8)
@pytest.mark.parametrize("split_batches", [False, True])
@pytest.mark.parametrize(
    ("kind", "batches", "place", "every"),
    [
        ("whole", 2, "step", 1),
        ("whole", 8, "fetched", 1),
        ("whole", 6, "fetched", 1),
        ("whole", 6, "start", 1),
        ("whole", 12, "backward", 1),
        ("whole", 12, "end", 1),
        ("whole", 7, "step", 3),
        ("whole", 11, "step", 3),
        ("steps", 8, "start", 1),
        ("steps", 8, "fetched", 1),
        ("steps", 8, "backward", 1),
        ("steps", 6, "step", 1),
        ("steps", 11, "step", 3),
        ("whole", 8, "hook", 1),
        ("steps", 8, "hook", 1),
        ("cut", 8, "end", 1),
        ("cycled", 8, "end", 1),
    ],
)
def body_the_next_job_reaches_the_weights_of_an_unbroken_run(comm, kind, batches, place, every, split_batches):
    options = {"every": every, "split_batches": split_batches}
    whole = Job(comm, kind, **options)
    with shared_folder(comm) as folder:
        first = Job(comm, kind, exit_at(batches, place), checkpoint=folder, **options)
        assert first.code == 85
        second = Job(comm, kind, checkpoint=folder, restore="auto", **options)
    assert first.seen + second.seen == whole.seen
    loops.assert_same(second.weights, whole.weights)


def body_an_exit_after_the_last_step_of_a_pass_leaves_the_next_job_no_empty_pass(comm):
    places = []
    with shared_folder(comm) as folder:
        Job(comm, "whole", exit_at(12, "step"), checkpoint=folder)
        resumed = Job(comm, "whole", lambda _, place: places.append(place), checkpoint=folder, restore="auto")
    assert resumed.batches == 6 * EPOCHS - 12
    assert places[:2] == ["start", "fetched"]


@pytest.mark.parametrize("kind", ["cut", "cycled"])
def body_epochs_of_a_fixed_number_of_steps_get_on(comm, kind):
    with shared_folder(comm) as folder:
        options = {"checkpoint": folder, "restore": "auto"}
        for epochs in (2, 1):
            Job(comm, kind, exit_at(epochs * FIXED_STEPS, "end"), **options)
        last = Job(comm, kind, **options)
    assert last.batches == FIXED_STEPS
    loops.assert_same(last.weights, Job(comm, kind).weights)


def body_a_second_pass_that_has_just_begun_is_kept(comm):
    with shared_folder(comm) as folder:
        Job(comm, "twice", exit_at(6, "fetched"), checkpoint=folder)
        resumed = Job(comm, "twice", checkpoint=folder, restore="auto")
    assert resumed.batches == 12 * EPOCHS - 6
    loops.assert_same(resumed.weights, Job(comm, "twice").weights)


def body_jobs_of_equally_many_steps_skip_no_batch(comm):
    with shared_folder(comm) as folder:
        options = {"checkpoint": folder, "restore": "auto"}
        jobs = [Job(comm, "whole", exit_at(2, "fetched"), **options) for _ in range(5)]
        jobs.append(Job(comm, "whole", **options))
    assert jobs[-1].batches == 6 * EPOCHS - 10
    assert count_samples(comm, *jobs) == dict.fromkeys(range(SAMPLES), EPOCHS)


@pytest.mark.sampled(4)
@pytest.mark.parametrize("place", ["backward", "step"])
@pytest.mark.parametrize("mode", ["local", "downpour", "easgd", "sign"])
def body_other_modes_skip_no_batch(comm, mode, place):
    with shared_folder(comm) as folder:
        options = {"mode": mode, "checkpoint": folder, "restore": "auto"}
        first = Job(comm, "whole", exit_at(2, place), **options)
        has_saved = bool(list_checkpoints(comm, folder))
        second = Job(comm, "whole", **options)
    # A worker that runs ahead may leave another no batch to exit at. They then differ, and save nothing.
    assert has_saved or (mode in ("downpour", "easgd") and comm.size > 2)
    assert count_samples(comm, *[first] * has_saved, second) == dict.fromkeys(range(SAMPLES), EPOCHS)


def spoil(job, fault):
    if job.run.worker == job.run.num_workers - 1 and fault == "buffer":
        job.model.register_buffer("statistic", torch.tensor(math.nan))
    elif job.run.worker == job.run.num_workers - 1:
        job.model[0].bias.data += 1 if fault == "unequal" and job.run.worker else math.inf


@pytest.mark.sampled(3)
@pytest.mark.parametrize("place", ["step", "end"])
@pytest.mark.parametrize("fault", ["inf", "buffer", "unequal"])
def body_bad_weights_leave_the_earlier_checkpoint(comm, fault, place):
    with shared_folder(comm) as folder:
        options = {"checkpoint": folder, "checkpoint_interval": 1, "restore": "auto"}
        assert Job(comm, "whole", exit_at(8, place, lambda job: spoil(job, fault)), **options).code == 85
        assert list_checkpoints(comm, folder) == ["000001"]
        resumed = Job(comm, "whole", **options)
    loops.assert_same(resumed.weights, Job(comm, "whole").weights)


@pytest.mark.sampled(4)
@pytest.mark.parametrize("worker", [0, -1])
@pytest.mark.parametrize("place", ["fetched", "backward", "step"])
@pytest.mark.parametrize("kind", ["whole", "steps"])
def body_a_worker_that_exits_alone_leaves_none_waiting(comm, kind, place, worker):
    def visit(job, here):
        if here == "end":
            job.run.mean(1.0)
        if job.run.worker == worker % comm.size:
            exit_at(8, place)(job, here)

    with shared_folder(comm) as folder:
        options = {"checkpoint": folder, "checkpoint_interval": 1, "restore": "auto"}
        assert 85 in comm.allgather(Job(comm, kind, visit, **options).code)
        resumed = Job(comm, kind, **options)
    loops.assert_same(resumed.weights, Job(comm, kind).weights)
