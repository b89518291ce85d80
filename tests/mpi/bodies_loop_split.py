"""Custom loops with split batches on up to five ranks, against the unchanged script."""

import itertools
import random
import signal
from dataclasses import replace

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import BatchSampler, DataLoader, IterableDataset

from nnlo.errors import OptionsError
from tests.mpi.bodies import bodies_test
from tests.support import loops, sharded
from tests.support.groups import train_on_groups
from tests.support.habits import micro
from tests.support.habits.batches import LoaderSubclass, PersistentProcesses, ZippedLoaders
from tests.support.habits.cases import covering_seeds, draw_case
from tests.support.habits.checks import judge
from tests.support.habits.datasets import Augmentation, Squeeze
from tests.support.habits.draws import ScaleOfEachBatch
from tests.support.habits.loops import SeveralBatchesInAStep
from tests.support.habits.micro import FixedMicroBatches
from tests.support.loops import Alone, assert_close, batches, network, running, take_step, train
from tests.support.rank_files import shared_folder

test = bodies_test(ranks=(5,), seconds=90, others=())


@pytest.mark.sampled(1)
@pytest.mark.parametrize("seed", covering_seeds(splits=True))
def body_a_composed_loop(comm, seed):
    case = draw_case(seed, splits=True)
    verdict, reason = judge(comm, case)
    assert verdict == "passed", f"{case}\n{reason}"


@pytest.mark.sampled(1)
@pytest.mark.parametrize("name", ["MicroBatchesUnderAutocast", "MicroBatchesThatChangeTheModel", "FixedMicroBatches"])
def body_a_habit_of_micro_batches_trains_alike_in_fit(comm, name):
    case = replace(draw_case(len(name), splits=True), habits=(getattr(micro, name),))
    with running(comm, **case.options) as run:
        expected = case.script(run, case, None).main()["model"]
    found = case.script(None, case, None).fit(comm)
    torch.testing.assert_close(found, expected, atol=case.script.tolerance, rtol=0)


AWKWARD = {
    "a draw for the batch in a resumed zip": (ScaleOfEachBatch, ZippedLoaders),
    "a padding batch after accumulated ones": (FixedMicroBatches, SeveralBatchesInAStep, Squeeze),
    "augmentation in persistent processes": (Augmentation, PersistentProcesses),
    "augmentation in a subclass of DataLoader": (Augmentation, LoaderSubclass),
}


@pytest.mark.sampled(1)
@pytest.mark.parametrize("name", AWKWARD)
def body_an_awkward_pair_of_habits(comm, name):
    case = replace(draw_case(2, splits=True), habits=AWKWARD[name])
    verdict, reason = judge(comm, case)
    assert verdict == "passed", f"{case}\n{reason}"


class Stream(IterableDataset):
    def __init__(self, items):
        self.items = items

    def __iter__(self):
        return iter(self.items)


LOADERS = {
    "batch sampler": lambda: DataLoader(loops.dataset(), batch_sampler=[range(3), range(3, 30), [30], range(31, 45)]),
    "lists of keys": lambda: batches(None, sampler=BatchSampler(range(45), 11, False)),
    "ready batches": lambda: DataLoader(list(batches(11)), None),
    "stream of batches": lambda: DataLoader(Stream(list(batches(11))), None),
    "short batch first": lambda: DataLoader(Stream(list(batches(11))[::-1]), None),
    "stream of a short batch": lambda: DataLoader(Stream(loops.dataset(3)), 11),
    "single batch": lambda: batches(11, 3),
}


@pytest.mark.sampled(1)
@pytest.mark.parametrize("name", LOADERS)
def body_forms_of_data_resume(comm, name):
    expected = train(Alone(), network(), LOADERS[name]())
    with shared_folder(comm) as folder:
        with running(comm, split_batches=True, batch=11, checkpoint=folder) as run:
            train(run, network(), LOADERS[name](), each_step=lambda _: run.step or signal.raise_signal(signal.SIGUSR1))
        with running(comm, split_batches=True, batch=11, restore=folder) as run:
            assert_close(train(run, network(), LOADERS[name]()), expected)


def body_an_endless_sampler(comm):
    def script(run):
        model = network()
        loader = batches(23, sampler=itertools.cycle(range(45)))
        model, optimizer, loader = run.prepare(model, loops.plain_sgd(model), loader)
        for _, batch in zip(run.steps(30), loader, strict=False):
            take_step(run, model, optimizer, batch)
        return model.state_dict()

    with pytest.MonkeyPatch.context() as patch, running(comm, split_batches=True) as run:
        patch.setattr("nnlo.loop.data.orders._LISTED_KEYS", 0)
        assert_close(script(run), script(Alone()))


def body_class_weights_and_sync_batch_norm_keep_the_history(comm):
    weights = torch.tensor([0.0, 1.0, 8.0])

    def loss(model, batch):
        return F.cross_entropy(model(batch[0]), batch[1], weights), weights[batch[1]].sum()

    results = []
    for ranks in (comm.Split(comm.rank), comm):
        with running(ranks, split_batches=True) as run:
            state = train(run, network(nn.SyncBatchNorm(8)), batches(13), loss=loss)
            entries = run.finish()["epochs"]
        results.append([state, [entry[name] for entry in entries for name in ("loss", "samples", "updates", "lr")]])
    assert_close(*results)
    assert_close(state, train(Alone(), network(nn.BatchNorm1d(8)), batches(13), loss=loss))


@pytest.mark.sampled(1)
@pytest.mark.parametrize("wrap", ["fsdp", "ddp"])
def body_torch_may_distribute_the_model(comm, wrap):
    expected = train(Alone(), network(), batches(14))
    with sharded.running(comm, split_batches=True) as run:
        model = (sharded.fully_shard if wrap == "fsdp" else nn.parallel.DistributedDataParallel)(network())
        train(run, model, batches(14))
        assert_close(sharded.whole_weights(model), dict(expected))


def body_slices_of_a_tensor_with_a_short_last_batch(comm):
    data = loops.dataset()
    with running(comm, split_batches=True) as run:
        model = network()
        model, optimizer = run.prepare(model, loops.momentum_sgd(model))
        for start in range(0, 45, 14):
            batch = run.split(data[start : start + 14])
            assert run.sum(len(batch[0])) == min(14, 45 - start)
            take_step(run, model, optimizer, batch)
        with torch.no_grad():
            assert comm.allreduce(run.split([7, 8, 9 + run.worker])) == [7, 8, 9]
    assert_close(model.state_dict(), train(Alone(), network(), batches(14), epochs=1))


@pytest.mark.sampled(1)
@pytest.mark.parametrize("short", [2, 7])
def body_a_short_batch_may_be_drawn_first(comm, short):
    data = [loops.dataset()[rows] for rows in (slice(short), slice(10, 30))]
    with running(comm, split_batches=True) as run:
        model = network()
        model, optimizer = run.prepare(model, loops.momentum_sgd(model))
        for batch in map(run.split, data):
            assert len(batch[0]) > 1
            take_step(run, model, optimizer, batch)
    assert_close(model.state_dict(), train(Alone(), network(), data, epochs=1))


@pytest.mark.sampled(1)
@pytest.mark.parametrize("size", [1, 4])
def body_workers_rest_if_a_batch_has_fewer_samples(comm, size):
    loader = DataLoader(loops.dataset(12), size)
    with running(comm, split_batches=True) as run:
        state = train(run, network(), loader)
    assert_close(state, train(Alone(), network(), loader))


def body_drawn_batches_that_stay_too_small_are_named(comm):
    with loops.warnings_of_nnlo() as texts, running(comm, split_batches=True) as run:
        for _ in range(16):
            run.split([0, 1])
    assert any("too small for 5 workers, so some workers rest" in text for text in texts) == (comm.rank == 0)


class RotatingStream(Stream):
    def __iter__(self):
        yield from self.items
        self.items.insert(0, self.items.pop())


def body_a_later_pass_may_begin_with_a_short_batch(comm):
    def script(run):
        return train(run, network(), DataLoader(RotatingStream(list(batches(14))), None))

    with running(comm, split_batches=True, batch=14) as run:
        assert_close(script(run), script(Alone()))


def body_the_mode_split_takes_the_steps_of_one_process(comm):
    def script(run):
        return train(run, network(), batches(14))

    with running(comm, mode="split") as run:
        assert_close(script(run), script(Alone()))
        assert run.finish()["arguments"]["mode"] == "split"


def body_a_shuffle_with_global_random_numbers_is_explained(comm):
    stream = Stream(list(loops.dataset()))
    advice = r"each worker other global random numbers.*random\.Random\(epoch\)"
    with running(comm, split_batches=True) as run, pytest.raises(OptionsError, match=advice):
        train(run, network(), DataLoader(stream, 45), each_step=lambda _: random.shuffle(stream.items))


@pytest.mark.sweep
def body_groups_of_unequal_parts_resume(comm):
    loader = batches(11, 9 * 11 + 3)
    with shared_folder(comm) as folder:
        for stop in (0, None):
            with running(comm, split_batches=True, checkpoint=folder, restore="auto") as run:
                state = train_on_groups(run, loader, 3, stop=stop)
    assert_close(state, train_on_groups(Alone(), loader, 3))


@pytest.mark.sampled(1)
@pytest.mark.parametrize("case", ["has a different state", "changes alike", "constant"])
def body_the_state_of_a_dropped_worker_is_named(comm, case):
    increment = {"has a different state": int(comm.rank == 2), "changes alike": 1, "constant": 0}[case]

    def script(ranks, epochs):
        with running(ranks, split_batches=True, checkpoint=folder, restore="auto") as run:
            total = run.state["total"] = torch.zeros(())
            train(run, network(), batches(45), epochs=epochs, each_step=lambda _: total.add_(increment))

    alone = comm.Split(comm.rank)
    with shared_folder(comm) as folder, loops.warnings_of_nnlo() as texts:
        script(comm, 1)
        if comm.rank == 0:
            script(alone, 2)
        loops.rest_until_all_come(comm)
    is_named = comm.rank == 0 and case == "has a different state"
    assert [case in text for text in texts if "run.state" in text] == [True] * is_named


REFUSED = {
    "from a prepared loader or from run.split": lambda run: batches(10),
    "other batches on each worker": lambda run: run.prepare(
        DataLoader(Stream(list(loops.dataset())[run.worker :]), 10)
    ),
    "state their size": lambda run: run.prepare(DataLoader(list(batches(10)), None)),
    "first axis": lambda run: run.split((torch.ones(7, 10), torch.ones(10))),
    "train=True": lambda run: run.prepare(batches(10), DataLoader(Stream(loops.dataset(50)), 10))[1],
}


@pytest.mark.sampled(1)
@pytest.mark.parametrize("text", REFUSED)
def body_what_cannot_be_split_is_refused(comm, text):
    with running(comm, split_batches=True) as run, pytest.raises(OptionsError, match=text) as refusal:
        model = network()
        model, optimizer = run.prepare(model, loops.plain_sgd(model))
        for batch in REFUSED[text](run):
            take_step(run, model, optimizer, batch)
    assert "--" not in str(refusal.value)


def body_another_mode_is_refused(comm):
    with (
        pytest.raises(OptionsError, match="steps of one process"),
        running(comm, split_batches=True, mode="local") as run,
    ):
        train(run, network(), batches(10))


def body_a_subclass_keeps_its_own_iterator(comm):
    class Doubling(DataLoader):
        def _get_iterator(self):
            return ((2 * x, y) for x, y, _ in super()._get_iterator())

    loader = Doubling(loops.dataset(), 15)
    with running(comm, split_batches=True) as run:
        state = train(run, network(), loader)
    assert_close(state, train(Alone(), network(), loader))
