"""A loop that exits leaves a checkpoint from which the next job skips nothing, and steps no scheduler twice."""

import copy
import itertools
import json
import math
import sys
from collections import Counter

import pytest
import torch

import nnlo
from nnlo.errors import OptionsError
from nnlo.runtime.status import read_status
from tests.mpi.bodies import bodies_test
from tests.support import loops
from tests.support.rank_files import shared_folder

test = bodies_test(ranks=(1, 3), seconds=60.0, sampled=True)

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
        self.history = self.run.finish()
        self.run._disconnect()

    def train(self, kind, loader):
        self.model = loops.network()
        self.optimizer = loops.momentum_sgd(self.model)
        _, _, loader, scheduler = self.run.prepare(self.model, self.optimizer, loader, loops.halving(self.optimizer))
        self.run.state["epochs"] = 0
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
            self.visit(self, "pass")
            scheduler.step()
            self.run.state["epochs"] += 1
            self.visit(self, "scheduler")
            self.run.log(val_loss=self.model[0].bias.sum())
            self.visit(self, "end")

    def take_step(self, batch, index):
        self.visit(self, "fetched")
        steps = (index + 1) % self.every == 0
        with self.run.no_sync(not steps):
            loss = loops.classify(self.model, batch)
            loss.register_hook(lambda _: self.visit(self, "hook"))
            self.run.backward(loss)
        if not self.run._progress.is_halted:  # else the batch only lets a resumed script through a finished pass
            self.pending += batch[2].tolist()
            self.batches += 1
        self.visit(self, "backward")
        if steps:
            self.optimizer.step()
            self.optimizer.zero_grad()
            self.seen += self.pending
            self.pending = []
        self.visit(self, "step")


def exit_at(batches, wanted, before=lambda job: None, code=85):
    """Return a `visit` that exits with 85 at the place `wanted`, once the job has trained on so many batches."""

    def visit(job, place):
        if place == wanted and job.batches >= batches:
            before(job)
            sys.exit(code)

    return visit


def list_checkpoints(comm, folder):
    comm.barrier()
    return sorted(path.name for path in folder.glob("0*"))


def count_samples(comm, *jobs):
    return Counter(number for part in comm.allgather([job.seen for job in jobs]) for seen in part for number in seen)


def assert_same_end(job, whole):
    loops.assert_same(job.weights, whole.weights)
    assert job.run.state == whole.run.state
    for name in ("val_loss", "lr", "samples"):
        values = [[entry.get(name) for entry in one.history["epochs"]] for one in (job, whole)]
        assert values[0] == pytest.approx(values[1]), name


@pytest.mark.sampled(1)
@pytest.mark.parametrize("split_batches", [False, True])
@pytest.mark.parametrize(
    ("kind", "batches", "place", "every"),
    [
        ("whole", 2, "step", 1),
        ("whole", 8, "fetched", 1),
        ("whole", 6, "fetched", 1),
        ("whole", 6, "start", 1),
        ("whole", 12, "step", 1),
        ("whole", 6, "pass", 1),
        ("whole", 12, "scheduler", 1),
        ("whole", 12, "end", 1),
        ("whole", 24, "end", 1),
        ("whole", 9, "step", 3),
        ("whole", 12, "end", 3),
        ("steps", 8, "start", 1),
        ("steps", 8, "fetched", 1),
        ("steps", 6, "step", 1),
        ("cut", 8, "start", 1),
        ("cycled", 8, "start", 1),
    ],
)
def body_the_next_job_repeats_no_batch_and_ends_as_an_unbroken_run(comm, kind, batches, place, every, split_batches):
    options = {"every": every, "split_batches": split_batches}
    whole = Job(comm, kind, **options)
    with shared_folder(comm) as folder:
        first = Job(comm, kind, exit_at(batches, place), checkpoint=folder, **options)
        assert first.code == 85
        second = Job(comm, kind, checkpoint=folder, restore="auto", **options)
    assert first.seen + second.seen == whole.seen
    assert_same_end(second, whole)


@pytest.mark.sampled(4)
@pytest.mark.parametrize(
    ("kind", "batches", "place", "every"),
    [
        ("whole", 12, "backward", 1),
        ("whole", 8, "hook", 1),
        ("whole", 11, "step", 3),
        ("steps", 8, "backward", 1),
        ("steps", 11, "step", 3),
        ("cut", 4, "scheduler", 1),
        ("cut", 8, "step", 1),
        ("cut", 8, "end", 1),
        ("cycled", 4, "start", 1),
        ("cycled", 8, "end", 1),
    ],
)
def body_half_a_step_or_an_epoch_of_unknown_length_is_not_saved(comm, kind, batches, place, every):
    with shared_folder(comm) as folder:
        Job(comm, kind, exit_at(batches, place), every, checkpoint=folder, checkpoint_interval=EPOCHS)
        assert list_checkpoints(comm, folder) == []


class Countdown:
    """A scheduler that is not torch's."""

    def __init__(self, optimizer):
        self.optimizer = optimizer

    def step(self):
        self.optimizer.param_groups[0]["lr"] *= 0.9

    def state_dict(self):
        return {}

    def load_state_dict(self, state):
        pass


def train_with_followers(run, place, order):
    model = loops.network()
    optimizer = loops.plain_sgd(model)
    average = torch.optim.swa_utils.AveragedModel(model)
    teacher = loops.network()
    loader, scheduler, *_ = run.prepare(loops.batches(2, 36), Countdown(optimizer), model, optimizer, average, teacher)
    updates = [scheduler.step, lambda: average.update_parameters(model)][::order]
    for _ in run.epochs(1):
        for batch in loader:
            loops.take_step(run, model, optimizer, batch)
            for done, update in enumerate(updates, 1):
                update()
                if done == place and run.step == 2:
                    raise SystemExit(85)


@pytest.mark.parametrize(("place", "order"), [(1, 1), (1, -1), (2, 1)])
def body_a_step_is_whole_once_a_moving_average_and_any_scheduler_have_followed(comm, place, order):
    with shared_folder(comm) as folder:
        run = nnlo.init(comm=comm, verbose=False, checkpoint=folder)
        with pytest.raises(SystemExit), run:
            train_with_followers(run, place, order)
        run._disconnect()
        assert bool(list_checkpoints(comm, folder)) == (place == 2)


def train_two_models(run, place):
    """Take steps with two optimizers, a scheduler and BatchNorm, and exit at `place` in the third step."""

    def visit(here):
        if here == place and run.step == 2:
            raise SystemExit(85)

    models = [torch.nn.Sequential(torch.nn.BatchNorm1d(2), torch.nn.Linear(2, 1)) for _ in range(2)]
    optimizers = [loops.plain_sgd(model) for model in models]
    loader = torch.utils.data.DataLoader(torch.arange(72.0).reshape(36, 2), 2)
    loader, scheduler, *_ = run.prepare(loader, loops.halving(optimizers[0]), *models, *optimizers)
    for _ in run.epochs(1):
        for x in loader:
            visit("fetched")
            for model, optimizer in zip(models, optimizers, strict=True):
                loss = model(x).square().mean()
                visit("forward")
                optimizer.zero_grad()
                run.backward(loss)
                optimizer.step()
                visit("one optimizer")
            visit("both optimizers")
            scheduler.step()
            visit("scheduler")


@pytest.mark.parametrize("place", ["fetched", "forward", "one optimizer", "both optimizers", "scheduler"])
def body_a_step_is_whole_once_all_optimizers_and_schedulers_have_stepped(comm, place):
    with shared_folder(comm) as folder:
        run = nnlo.init(comm=comm, verbose=False, checkpoint=folder)
        with pytest.raises(SystemExit), run:
            train_two_models(run, place)
        run._disconnect()
        assert bool(list_checkpoints(comm, folder)) == (place in ("fetched", "scheduler"))


@pytest.mark.sampled(2)
@pytest.mark.parametrize(("code", "state"), [(0, "done"), (1, "failed"), (85, "preempted")])
def body_the_files_tell_how_the_script_has_exited(comm, code, state):
    with shared_folder(comm) as folder:
        options = {"checkpoint": folder / "saved", "output": folder, "restore": "auto"}
        Job(comm, "whole", exit_at(8, "step", code=code), **options)
        comm.barrier()
        status = read_status(folder / "saved")
        [history] = folder.glob("*history.json")
        outcome = json.loads(history.read_text())["outcome"]
        assert (status["state"], status["exit_code"], outcome.partition(":")[0]) == (state, code, state)
        assert bool(list(folder.glob("*weights*"))) == (code == 0)
        comm.barrier()
        assert Job(comm, "whole", **options).batches == 6 * EPOCHS - 8


def body_a_finish_during_an_exit_leaves_the_epoch_open(comm):
    def visit(job, place):
        try:
            exit_at(8, "step")(job, place)
        except SystemExit:
            job.run.finish()
            raise

    with shared_folder(comm) as folder:
        Job(comm, "whole", visit, checkpoint=folder)
        comm.barrier()
        assert read_status(folder)["state"] == "preempted"
        assert Job(comm, "whole", checkpoint=folder, restore="auto").batches == 6 * EPOCHS - 8


def body_a_finish_during_an_error_leaves_the_epoch_open(comm):
    def visit(job, place):
        if place == "step" and job.batches == 8:
            try:
                raise MemoryError
            finally:
                job.run.finish()

    with shared_folder(comm) as folder:
        with pytest.raises(MemoryError):
            Job(comm, "whole", visit, checkpoint=folder)
        assert Job(comm, "whole", checkpoint=folder, restore="auto").batches == 6 * EPOCHS - 8


def body_a_scheduler_may_be_prepared_after_a_job_that_was_refused_for_it(comm):
    def train(folder, prepares_scheduler):
        run = nnlo.init(comm=comm, verbose=False, checkpoint=folder, restore="auto")
        model = loops.network()
        optimizer = loops.plain_sgd(model)
        scheduler = loops.halving(optimizer)
        loader, *_ = run.prepare(loops.batches(12), model, optimizer, scheduler if prepares_scheduler else None)
        first_rate = optimizer.param_groups[0]["lr"]
        try:
            for _ in run.epochs(2):
                for batch in loader:
                    loops.take_step(run, model, optimizer, batch)
                scheduler.step()
        finally:
            run.finish()
            run._disconnect()
        return optimizer.param_groups[0]["lr"] / first_rate

    with shared_folder(comm) as folder:
        with pytest.raises(OptionsError, match="a scheduler is not prepared"):
            train(folder, prepares_scheduler=False)
        assert train(folder, prepares_scheduler=True) == 0.25


def body_an_exit_after_the_last_step_of_a_pass_leaves_the_next_job_no_empty_pass(comm):
    places = []
    with shared_folder(comm) as folder:
        Job(comm, "whole", exit_at(12, "step"), checkpoint=folder)
        Job(comm, "whole", lambda _, place: places.append(place), checkpoint=folder, restore="auto")
    assert places[:2] == ["start", "fetched"]


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("kind", "batches", "place"),
    [("whole", 0, "end"), ("whole", 3, "step"), ("cut", 1, "start"), ("cycled", 4, "fetched")],
)
def body_a_chain_of_jobs_gets_on(comm, kind, batches, place):
    with shared_folder(comm) as folder:
        options = {"checkpoint": folder, "checkpoint_interval": EPOCHS, "restore": "auto"}
        jobs = []
        while not jobs or jobs[-1].code:
            assert len(jobs) <= 2 * EPOCHS
            jobs.append(Job(comm, kind, exit_at(batches, place), **options))
    last = jobs[-1]
    last.history = last.history or jobs[-2].history  # if nothing was left to train
    assert_same_end(last, Job(comm, kind))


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


@pytest.mark.sampled(2)
@pytest.mark.parametrize("place", ["step", "end"])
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


@pytest.mark.sampled(1)
@pytest.mark.parametrize("place", ["step", "end"])
@pytest.mark.parametrize("fault", ["inf", "buffer", "unequal"])
def body_bad_weights_leave_the_earlier_checkpoint(comm, fault, place):
    with shared_folder(comm) as folder:
        options = {"checkpoint": folder, "checkpoint_interval": 1, "restore": "auto"}
        assert Job(comm, "whole", exit_at(8, place, lambda job: spoil(job, fault)), **options).code == 85
        assert list_checkpoints(comm, folder) == ["000001"]
        resumed = Job(comm, "whole", **options)
    loops.assert_same(resumed.weights, Job(comm, "whole").weights)


@pytest.mark.sampled(1)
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
