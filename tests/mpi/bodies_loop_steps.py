"""Loops that count steps, wrap their loaders or join results, on three ranks."""

from __future__ import annotations

import copy
import itertools
import queue
import random
import signal
import threading
import time
from unittest import mock

import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset

import nnlo
from nnlo.errors import DataError, OptionsError, TrainingError
from nnlo.training.callbacks import Callback
from tests.mpi.bodies import bodies_test
from tests.support import loops
from tests.support.habits.script import Variables
from tests.support.loops import (
    Alone,
    assert_alike_on_all,
    assert_close,
    assert_same,
    batches,
    cycle,
    network,
    running,
    take_step,
    train,
    warnings_of_nnlo,
)
from tests.support.rank_files import shared_folder

test = bodies_test(ranks=(3,), seconds=60, sampled=True)

MODES = ("allreduce", "local", "dsgd", "downpour", "easgd")


def prepare(run, *others, **declarations):
    model = network()
    return run.prepare(model, loops.momentum_sgd(model), *others, **declarations)


def draw_batch():
    return loops.dataset()[torch.randint(45, (4,))]


@pytest.mark.sampled(2)
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("everyone", [True, False])
def body_each_validation_of_steps_counts_for_early_stopping(comm, mode, everyone):
    with running(comm, mode=mode, early_stopping="val_loss,<,1", restore_best_weights=mode != "downpour") as run:
        model, optimizer = prepare(run)
        for step in run.steps(2000):
            take_step(run, model, optimizer, draw_batch())
            if step % 5 == 4 and (everyone or run.is_main):
                with run.centre():
                    run.log(val_loss=abs(step - 9))
        assert [entry["val_loss"] for entry in run.finish()["epochs"]] == [5, 0, 5]
        assert step == 14 or (mode != "allreduce" and not everyone and step < 1999)
        assert_alike_on_all(run, model.state_dict())


@pytest.mark.parametrize("mode", ["local", "downpour"])
def body_a_mean_of_the_first_worker_alone_is_named(comm, mode):
    with running(comm, mode=mode) as run:
        model, optimizer = prepare(run)
        with pytest.raises(TrainingError, match="on all workers"):
            for step in run.steps():
                take_step(run, model, optimizer, draw_batch())
                if step == 3 and run.is_main:
                    run.mean(1.0)


def body_a_mean_within_unequal_shares_is_refused(comm):
    with running(comm, mode="local") as run, pytest.raises(OptionsError, match="unequal shards"):
        train(run, network(), batches(4, 40), each_step=lambda batch: run.mean(1.0))


@pytest.mark.sampled(1)
@pytest.mark.parametrize("transport", ["auto", "mpi"])
@pytest.mark.parametrize("processes", [0, 1])
def body_a_fast_worker_takes_more_batches(comm, transport, processes):
    seen = []

    def note(batch):
        seen.extend(batch[2].tolist())
        time.sleep(0.15 * run.worker)

    with running(comm, mode="downpour", transport=transport) as run:
        loader = DataLoader(list(loops.dataset(40)), 1, shuffle=True, num_workers=processes)
        train(run, network(), loader, each_step=note, epochs=1)
    _, fast, slow = comm.allgather(seen)
    assert sorted(fast + slow) == list(range(40))
    assert len(fast) > len(slow)


def hold_back(loader, count):
    held = []
    for batch in loader:
        held.append(batch)
        if len(held) > count:
            yield held.pop(0)
    yield from held


def fetch_in_thread(loader):
    fetched = queue.Queue(2)
    threading.Thread(target=lambda: [fetched.put(batch) for batch in itertools.chain(loader, [None])]).start()
    return iter(fetched.get, None)


WRAPPERS = {
    "one ahead": lambda loader: hold_back(loader, 1),
    "two ahead": lambda loader: hold_back(loader, 2),
    "a thread": fetch_in_thread,
    "without the first": lambda loader: itertools.islice(loader, 1, None),
    "twice": lambda loader: itertools.chain(loader, loader),
}
DEPTHS = {"one ahead": 1, "two ahead": 2, "without the first": 0}


@pytest.mark.sampled(2)
@pytest.mark.parametrize("name", WRAPPERS)
def body_a_wrapped_loader_trains_as_in_one_process(comm, name):
    def script(run, loader):
        model, optimizer, loader = prepare(run, loader, ahead=DEPTHS.get(name))
        for _ in run.epochs(2):
            for batch in WRAPPERS[name](loader):
                take_step(run, model, optimizer, batch)
        return model.state_dict()

    expected = script(Alone(), batches(6, 32))
    with running(comm) as run:
        assert_close(script(run, batches(2, 32)), expected)


def body_a_single_batch_is_shared(comm):
    expected = train(Alone(), network(), batches(2, 2))
    with running(comm) as run:
        assert_close(train(run, network(), batches(2, 2)), expected)


class EndlessSampler:
    def __iter__(self):
        return itertools.cycle(range(45))


def body_an_endless_sampler_resumes(comm):
    def script(run, size, stop=None):
        model, optimizer, loader = prepare(run, batches(size, sampler=EndlessSampler()))
        for step, batch in zip(run.steps(40), loader, strict=False):
            take_step(run, model, optimizer, batch)
            if step == stop:
                signal.raise_signal(signal.SIGUSR1)
        return model.state_dict()

    expected = script(Alone(), 21)
    with shared_folder(comm) as folder, pytest.MonkeyPatch.context() as patch:
        patch.setattr("nnlo.loop.data.orders._LISTED_KEYS", 0)
        for stop in (20, None):
            state = None
            with running(comm, checkpoint=folder, restore="auto") as run:
                state = script(run, 7, stop)
            assert (state is None) == (stop is not None)
    assert_close(state, expected)


class OwnShard(IterableDataset):
    shards_itself = True

    def __init__(self, worker):
        self.samples = list(loops.dataset(24))[[0, 4, 12][worker] : [4, 12, 24][worker]]

    def __iter__(self):
        return iter(self.samples)


def body_shards_of_different_lengths(comm):
    seen = []
    with running(comm) as run:
        note = lambda batch: seen.extend(batch[2][: run.samples].tolist())  # noqa: E731
        train(run, network(), DataLoader(OwnShard(run.worker), 2), each_step=note)
    assert sorted(comm.allreduce(seen)) == sorted(2 * list(range(24)))


def loss_in_two_parts(model, batch):
    """From the third step on, the last layer gets its gradient in two parts."""
    hidden = model[:-1](batch[0])
    again = checkpoint(model[-1], hidden, use_reentrant=True) if batch[2][0] >= 12 else 0
    return nn.functional.cross_entropy(model[-1](hidden) + again, batch[1])


@pytest.mark.parametrize("options", [{"transport": "mpi"}, {"collective_backend": "torch"}])
def body_buckets_leave_during_the_backward_pass(comm, options):
    expected = train(Alone(), network(), batches(6, 26), loss=loss_in_two_parts)
    with running(comm, bucket_mib=1e-5, **options) as run:
        assert_close(train(run, network(), batches(2, 26), loss=loss_in_two_parts), expected)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("options", [{}, {"transport": "mpi"}, {"collective_backend": "torch"}])
def body_buckets_of_16_bits_give_the_result_of_the_whole(comm, options):
    model = network(nn.Linear(8, 70), nn.Linear(70, 8))

    def train_with(bucket_mib):
        with running(comm, compress="fp16", bucket_mib=bucket_mib, **options) as run:
            return train(run, copy.deepcopy(model), batches(2, 26), loss=loss_in_two_parts)

    assert_same(train_with(1e-5), train_with(0))


def body_a_long_gradient_is_averaged_in_shared_memory(comm):
    model = network(nn.Linear(8, 800), nn.Linear(800, 800), nn.Linear(800, 8))
    model.load_state_dict(comm.bcast(model.state_dict()))
    expected = train(Alone(), copy.deepcopy(model), batches(6, 14), epochs=1)
    with running(comm) as run:
        assert_close(train(run, model, batches(2, 14), epochs=1), expected)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("mode", MODES)
def body_weights_that_are_loaded_after_a_break_stay(comm, mode):
    with running(comm, mode=mode) as run:
        model, optimizer, loader = prepare(run, batches(4))
        for _ in run.epochs(3):
            for batch in loader:
                take_step(run, model, optimizer, batch)
            break
        model.load_state_dict(network().state_dict())
        run.finish()
        assert_same(model.state_dict(), network().state_dict())


def body_a_server_gets_what_is_broadcast_before_prepare(comm):
    with running(comm, mode="downpour") as run:
        run.barrier()
        value = run.broadcast({"rank": comm.rank})
        model, optimizer = prepare(run)
        for _ in run.steps(2):
            take_step(run, model, optimizer, draw_batch())
    assert value == {"rank": 1}


def take_the_same_batches(run, model, optimizer, loader):
    for batch in batches(4):
        take_step(run, model, optimizer, batch)


def prepare_own_data(run, model, optimizer, loader):
    for batch in run.prepare(DataLoader(torch.utils.data.Subset(loops.dataset(), range(run.worker, 45, 3)), 5)):
        take_step(run, model, optimizer, batch)


def cycle_rightly(run, model, optimizer, loader):
    for batch in itertools.islice(cycle(loader), 8):
        take_step(run, model, optimizer, batch)


WARNINGS = {
    "the same losses": take_the_same_batches,
    "other samples": prepare_own_data,
    "": cycle_rightly,
}


@pytest.mark.sampled(2)
@pytest.mark.parametrize("text", WARNINGS)
def body_what_would_go_wrong_in_silence_is_warned_of(comm, text):
    with warnings_of_nnlo() as warnings, running(comm) as run:
        objects = prepare(run, batches(4))
        for _ in run.epochs(1):
            WARNINGS[text](run, *objects)
    if comm.rank == 0:
        assert [text in warning for warning in warnings] == [True] * bool(text), warnings


@pytest.mark.parametrize("mode", ["local", "downpour"])
def body_a_slow_validation_of_the_first_worker_fits_between_common_calls(comm, mode):
    with running(comm, mode=mode) as run:
        model, optimizer = prepare(run)
        for step in run.steps(6):
            take_step(run, model, optimizer, draw_batch())
            if step % 3 == 2:
                assert run.mean(step) == step
            if step % 3 == 0 and run.is_main:
                time.sleep(0.1)
                run.log(val_loss=step)
        assert [entry["val_loss"] for entry in run.finish()["validations"]] == [0, 3]


@pytest.mark.parametrize("mode", ["allreduce", "easgd"])
def body_an_evaluation_may_keep_its_batches(comm, mode):
    with running(comm, mode=mode) as run:
        model, optimizer, loader = prepare(run, DataLoader(torch.arange(13.0), 2), train=False)
        for _ in run.steps(1):
            take_step(run, model, optimizer, draw_batch())
            kept = []
            rows = []
            for values in loader:
                kept.append(values)
                rows += run.gather(values).tolist()
                run.log(val_mean=values.mean())
        assert rows == list(range(13))
        assert run.finish()["epochs"][0]["val_mean"] == pytest.approx(6)


class CachedSamples:
    def __init__(self):
        self.rows = list(range(45))
        self.cache = [None] * 45

    def __len__(self):
        return 45

    def __getitem__(self, index):
        self.cache[index] = loops.dataset()[self.rows[index]]
        return self.cache[index]


@pytest.mark.parametrize("is_seeded", [True, False])
def body_a_shuffle_that_differs_between_workers_is_named(comm, is_seeded):
    data = CachedSamples()
    with warnings_of_nnlo() as texts, running(comm) as run:
        model, optimizer, loader = prepare(run, DataLoader(data, 5))
        for epoch in run.epochs(2):
            for batch in loader:
                take_step(run, model, optimizer, batch)
            (random.Random(epoch) if is_seeded else random).shuffle(data.rows)
    assert ["dataset.rows differs" in text for text in texts] == [True] * (run.is_main and not is_seeded)


class StopSoon(Callback):
    def on_train_batch_end(self, batch, logs):
        self.manager.stop_training |= batch >= 3


@pytest.mark.sampled(3)
@pytest.mark.parametrize("mode", MODES)
def body_a_callback_stops_steps_that_never_validate(comm, mode):
    with running(comm, mode=mode, callbacks=[StopSoon()]) as run:
        model, optimizer = prepare(run)
        for step in run.steps():
            take_step(run, model, optimizer, draw_batch())
            assert step < 1000
        assert run.finish()["stop_reason"] == "a callback"


class SampleStream(IterableDataset):
    def __iter__(self):
        return iter(loops.dataset(47))


RESIZED_LOADERS = {
    "shuffled": lambda size: batches(size, 47, shuffle=True, drop_last=True),
    "sampler": lambda size: batches(size, 47, sampler=DistributedSampler(range(47), 1, 0)),
    "stream": lambda size: DataLoader(SampleStream(), size),
}


@pytest.mark.sampled(1)
@pytest.mark.parametrize("name", RESIZED_LOADERS)
def body_the_batch_size_may_follow_the_number_of_workers(comm, name):
    seen = []
    with shared_folder(comm) as folder:
        for size in (3, 2):
            part = comm.Split(comm.rank < size)
            if comm.rank < size:
                with warnings_of_nnlo() as texts, running(part, checkpoint=folder, restore="auto") as run:
                    run.prepare(Variables(worker=run.worker))
                    model, optimizer, loader = prepare(run, RESIZED_LOADERS[name](6 // size))
                    for _ in run.epochs(1):
                        for batch in loader:
                            take_step(run, model, optimizer, batch)
                            seen += batch[2][: run.samples].tolist()
                            if run.step == 1:
                                signal.raise_signal(signal.SIGUSR1)
            loops.rest_until_all_come(comm)
    assert comm.rank or any("Variables has a different state on each worker" in text for text in texts)
    seen = comm.allreduce(seen)
    assert len(seen) == len(set(seen)) == (45 if name == "shuffled" else 47)


class Metric(nn.Module):
    """As in torchmetrics, a comparison gives another metric."""

    __hash__ = nn.Module.__hash__

    def __eq__(self, other):
        return Metric()


def body_each_worker_gets_its_own_metric_back(comm):
    with shared_folder(comm) as folder:
        for steps in (1, 2):
            metric = Metric()
            metric.register_buffer("total", torch.zeros(()))
            with running(comm, checkpoint=folder, restore="auto") as run:
                model, optimizer, _ = prepare(run, metric)
                for _ in run.steps(steps):
                    take_step(run, model, optimizer, draw_batch())
                    metric.total += run.worker
    assert metric.total == 2 * comm.rank


def body_the_batch_index_fits_another_number_of_workers(comm):
    with shared_folder(comm) as folder:
        for size in (1, 3):
            part = comm.Split(comm.rank < size)
            if comm.rank < size:
                with running(part, checkpoint=folder, restore="auto") as run:
                    model, optimizer, loader = prepare(run, batches(3))
                    for _ in run.epochs(1):
                        for batch in loader:
                            take_step(run, model, optimizer, batch)
                            last = run.batch_index
                            if run.step == 6:
                                signal.raise_signal(signal.SIGUSR1)
            loops.rest_until_all_come(comm)
    assert last + 1 == len(loader) == 5


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    "options",
    [{"compress": "fp16"}, {"compress": "fp16", "bucket_mib": 1e-4}, {"compress": "topk:ratio=0.1"}],
    ids=["fp16", "buckets", "topk"],
)
def body_a_loss_scale_does_not_reach_the_codec(comm, options):
    states = []
    for is_enabled in (False, True):
        with running(comm, **options) as run:
            scaler = torch.amp.GradScaler("cpu", 2.0**20, growth_interval=1, enabled=is_enabled)
            model, optimizer, _ = prepare(run, scaler)
            for _ in run.steps(4):
                optimizer.zero_grad()
                run.backward(scaler.scale(loops.classify(model, draw_batch())))
                scaler.step(optimizer)
                scaler.update()
        states.append(model.state_dict())
    assert_same(*states)


def train_scaled(comm, stop=None, **options):
    """The scale changes by no power of two, so that another unit of the residuals would round differently."""
    with running(comm, seed=1, **options) as run:
        scaler = torch.amp.GradScaler("cpu", 1000.0, 1.7, 0.3, growth_interval=2)
        model, optimizer, _ = prepare(run, scaler)
        for step in run.steps(10):
            optimizer.zero_grad()
            overflow = torch.inf if step in (1, 7) and run.worker == 1 else 1
            run.backward(scaler.scale(loops.classify(model, draw_batch())) * overflow)
            scaler.step(optimizer)
            scaler.update()
            if step == stop:
                signal.raise_signal(signal.SIGUSR1)
        return model.state_dict() | {"scale": scaler.get_scale()}


@pytest.mark.sampled(1)
@pytest.mark.parametrize("codec", ["fp16", "bins", "topk:ratio=0.1", "powersgd"])
def body_a_scaler_and_a_codec_resume_exactly(comm, codec):
    with shared_folder(comm) as folder:
        assert train_scaled(comm, 3, compress=codec, checkpoint=folder) is None
        resumed = train_scaled(comm, compress=codec, restore=folder)
    assert_same(resumed, train_scaled(comm, compress=codec))


def freeze_first_layer(comm, workers, **options):
    """These workers freeze it before step 3; returns its weights before each step."""
    weights = []
    with running(comm, **options) as run:
        model, optimizer = prepare(run)
        for step in run.steps(8):
            weights.append(model[0].weight.detach().clone())
            model[0].requires_grad_(step < 3 or run.worker not in workers)
            take_step(run, model, optimizer, draw_batch())
        assert_alike_on_all(run, {"weight": weights[6]})
    return weights


@pytest.mark.sampled(3)
@pytest.mark.parametrize("codec", ["bins", "topk:ratio=0.1", "powersgd"])
@pytest.mark.parametrize(("mode", "sync_every"), [("local", 2), ("allreduce", 1)])
def body_a_codec_moves_no_frozen_layer(comm, mode, sync_every, codec):
    weights = freeze_first_layer(comm, range(3), mode=mode, sync_every=sync_every, compress=codec)
    assert not torch.equal(weights[2], weights[4])
    assert_same(weights[7], weights[4])


def body_a_layer_that_one_worker_trains_is_not_frozen(comm):
    weights = freeze_first_layer(comm, range(2), mode="local", sync_every=2, compress="bins")
    assert not torch.equal(weights[4], weights[6])


@pytest.mark.parametrize("mode", ["allreduce", "local"])
def body_the_bytes_include_buffers(comm, mode):
    with running(comm, mode=mode, sync_every=1) as run:
        model = nn.Linear(6, 3)
        model.register_buffer("table", torch.zeros(300))
        model, optimizer = run.prepare(model, loops.plain_sgd(model))
        for _ in run.steps(1):
            take_step(run, model, optimizer, draw_batch())
        (entry,) = run.finish()["epochs"]
    assert entry["bytes_up"] == entry["bytes_down"] == 2 * (comm.size - 1) * 4 * (21 + 300)


@pytest.mark.parametrize("mode", ["allreduce", "downpour"])
def body_what_a_tracker_does_not_get_is_named(comm, mode):
    with (
        mock.patch("nnlo.reporting.tracking.client.TrackerClient"),
        mock.patch("nnlo.loop.diagnostics.steps.has_open_run", return_value=True),
        warnings_of_nnlo() as warnings,
        running(comm, mode=mode, track="mlflow") as run,
    ):
        train(run, network(), batches(5), epochs=1)
        run.log(test_acc=0.5)
        run.finish()
        assert ("lacks test_acc" in "".join(warnings)) == run.is_main
        assert ("track='mlflow' records on the" in "".join(warnings)) == (run.is_main and mode == "downpour")


class AskingStream(IterableDataset):
    def __init__(self, shards):
        self.shards = shards

    def __iter__(self):
        info = nnlo.get_worker_info()
        return iter(range(info.id, 18, info.num_workers) if self.shards else range(18))


@pytest.mark.parametrize(("shards", "processes"), [(True, 0), (True, 1), (False, 0)])
def body_a_stream_that_asks_for_its_worker_loses_no_sample(comm, shards, processes):
    with running(comm) as run:
        loader = run.prepare(DataLoader(AskingStream(shards), 2, num_workers=processes), train=False)
        for _ in range(2):
            assert sorted(run.gather(torch.cat(list(loader))).tolist()) == list(range(18))


def body_an_unseeded_split_is_named_without_reading_it(comm):
    unreadable = torch.utils.data.Subset(torch.utils.data.Dataset(), range(comm.rank, comm.rank + 9))
    with pytest.raises(DataError, match="rank 1 has other samples than rank 0"), running(comm) as run:
        train(run, network(), DataLoader(unreadable, 3))


def body_buffers_take_one_collective_in_a_step(comm):
    with running(comm, transport="mpi") as run:
        model = network(nn.BatchNorm1d(8))
        model, optimizer = run.prepare(model, loops.plain_sgd(model))
        sums = {}
        for _ in run.steps(3):
            transport = run._driver.allreduce.rendezvous.transport
            for group in (transport, *transport.duplicates):
                group.all_reduce = sums.setdefault(group, mock.Mock(wraps=group.all_reduce))
            take_step(run, model, optimizer, draw_batch())
    assert [spy.call_count for spy in sums.values()] == [3, 0, 0]  # the short gradient travels with its call


def body_a_buffer_that_changes_after_the_step_is_averaged(comm):
    with running(comm) as run:
        model = network()
        model.register_buffer("total", torch.zeros(()))
        model, optimizer, loader = run.prepare(model, loops.plain_sgd(model), batches(5))
        for step, batch in enumerate(loader):
            assert model.total == step
            take_step(run, model, optimizer, batch)
            model.total += run.worker


def body_sums_keep_their_type(comm):
    with running(comm) as run:
        assert run.sum(2**60 + run.worker) == 3 * 2**60 + 3
        assert run.sum(run.worker and 0.5) == 1
        assert_same(run.sum(torch.arange(5000)), 3 * torch.arange(5000))
        assert_same(run.sum(torch.tensor([True, run.is_main])), torch.tensor([3, 1]))


DRAWS_OF_SOME_WORKERS = {
    "a capped validation": lambda run, epoch, loader, other: list(itertools.islice(other, 2)),
    "a pass of the first worker": lambda run, epoch, loader, other: run.is_main and list(loader),
    "a seed by rank": lambda run, epoch, loader, other: loader.generator.manual_seed(10 * epoch + run.worker),
}


@pytest.mark.sampled(2)
@pytest.mark.parametrize("name", DRAWS_OF_SOME_WORKERS)
def body_the_workers_keep_one_order(comm, name):
    generator = torch.Generator()
    with running(comm) as run:
        loaders = [batches(size, shuffle=True, generator=generator) for size in (5, 12)]
        model, optimizer, loader, other = prepare(run, *loaders)
        for epoch in run.epochs(3):
            seen = []
            for batch in loader:
                take_step(run, model, optimizer, batch)
                seen += run.gather(batch[2]).tolist()
            assert sorted(seen) == list(range(45))
            DRAWS_OF_SOME_WORKERS[name](run, epoch, loader, other)
