"""Unequal shares on three ranks give the weights of one process."""

import signal
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from unittest.mock import patch

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

import nnlo
from nnlo.errors import OptionsError
from nnlo.loop.data.reading import BatchReader
from nnlo.roles.peers.shares import SharePolicy
from tests.mpi.bodies import bodies_test
from tests.support import loops, sharded
from tests.support.loops import Alone, running, take_step, train
from tests.support.random_shares import shares_at_random
from tests.support.rank_files import shared_folder
from tests.support.split_cases import Stream, assert_same_weights

test = bodies_test(ranks=(3,), seconds=90, others=())

SAMPLES = [(x.double(), y) for x, y, *_ in loops.dataset(283)]
AUTO = {"split_batches": True, "batch_shares": "auto"}


def network():
    return loops.network().double()


def load(**options):
    return DataLoader(SAMPLES, 14, **options)


def slow_second_worker():
    """A context in which the policy takes the second worker to be three times as slow as the others."""
    observe = SharePolicy.observe

    def with_times(policy, stats):
        timed = [replace(worker, busy=worker.samples * cost) for worker, cost in zip(stats, (1, 3, 1), strict=True)]
        return observe(policy, timed)

    return patch.object(SharePolicy, "observe", with_times)


def body_fit_with_unequal_numbers_of_loader_processes(comm):
    with shares_at_random(0):
        weights = loops.fitted(comm, network(), load(num_workers=comm.rank), mode="allreduce", **AUTO)
    assert_same_weights(weights, train(Alone(), network(), load()))


@pytest.mark.sampled(1)
@pytest.mark.parametrize("form", ["dataset", "processes", "stream"])
def body_a_loop_with_random_shares_resumes(comm, form):
    loader = (
        DataLoader(Stream(SAMPLES), 14) if form == "stream" else load(num_workers=comm.rank % 2 * (form == "processes"))
    )
    sizes = set()
    with shared_folder(comm) as folder, shares_at_random(1, chance=0.3):
        with running(comm, checkpoint=folder, **AUTO) as run:
            train(run, network(), loader, each_step=lambda _: run.step == 9 and signal.raise_signal(signal.SIGUSR1))
        with running(comm, restore=folder, **AUTO) as run:
            weights = train(run, network(), loader, each_step=lambda _: sizes.add(run.samples))
    assert len(sizes) > 3
    assert_same_weights(weights, train(Alone(), network(), load()))


def body_a_loop_follows_the_speeds_and_keeps_what_it_has_read(comm):
    restarts = patch.object(BatchReader, "_restart", autospec=True, side_effect=BatchReader._restart)
    sizes = []
    with slow_second_worker(), restarts as restart, running(comm, **AUTO) as run:
        train(run, network(), load(num_workers=comm.rank % 2), epochs=1, each_step=lambda _: sizes.append(run.samples))
        history = run.finish()
    assert sizes[:20] == [(5, 5, 4)[comm.rank]] * 10 + [(6, 2, 6)[comm.rank]] * 10
    assert history["batch_shares"][1:] == [{"samples": 140, "shares": [6, 2, 6]}]
    assert restart.call_count == 1


@pytest.mark.sampled(1)
@pytest.mark.parametrize("shares", ["auto", "3,1,3"])
def body_drawn_batches(comm, shares):
    with slow_second_worker(), running(comm, split_batches=True, batch_shares=shares) as run:
        model = network()
        model, optimizer = run.prepare(model, loops.momentum_sgd(model))
        for batch in load(drop_last=True):
            part = run.split(batch)
            take_step(run, model, optimizer, part)
    assert comm.allgather(len(part[0])) == [6, 2, 6]
    assert_same_weights(model.state_dict(), train(Alone(), network(), load(drop_last=True), epochs=1))


def body_a_thread_keeps_equal_shares(comm):
    with slow_second_worker(), loops.warnings_of_nnlo() as warnings, running(comm, **AUTO) as run:
        model = network()
        model, optimizer, loader = run.prepare(model, loops.momentum_sgd(model), load())
        with ThreadPoolExecutor(1) as thread:
            for _ in run.epochs(1):
                batches = thread.submit(iter, loader).result()
                while batch := thread.submit(next, batches, None).result():
                    take_step(run, model, optimizer, batch)
        assert run.finish()["batch_shares"] == [{"samples": 0, "shares": [1, 1, 1]}]
    assert any("a thread reads" in text for text in comm.bcast(warnings))
    assert_same_weights(model.state_dict(), train(Alone(), network(), load(), epochs=1))


@pytest.mark.sampled(1)
@pytest.mark.parametrize("kind", ["fsdp", "ddp"])
def body_a_distributed_model_takes_only_fixed_shares(comm, kind):
    wrap = sharded.fully_shard if kind == "fsdp" else nn.parallel.DistributedDataParallel
    loader = DataLoader(SAMPLES[:31], 14)
    with sharded.running(comm, split_batches=True, batch_shares=[1, 4, 2]) as run:
        model = wrap(network())
        train(run, model, loader, epochs=1)
        assert_same_weights(sharded.whole_weights(model), dict(train(Alone(), network(), loader, epochs=1)))
    with sharded.running(comm, **AUTO) as run, pytest.raises(OptionsError, match="work from waiting"):
        run.prepare(wrap(network()))


def body_a_loop_refuses_too_few_shares(comm):
    with (
        pytest.raises(OptionsError, match="2 shares for 3"),
        running(comm, split_batches=True, batch_shares=[2, 1]) as run,
    ):
        train(run, network(), load())


def body_the_blocks_of_a_search_take_shares(comm):
    sizes = set()

    def step(model, batch):
        if torch.is_grad_enabled() and nnlo.get_worker_info().step:
            sizes.add(len(batch[0]))
        return loops.classify(model, batch)

    options = {"split_batches": True, "batch_shares": [5, 2], "block_size": 2, "trials": 1, "epochs": 1}
    nnlo.search(
        network, {"lr": [0.1, 0.2]}, load(drop_last=True), load(), step=step, comm=comm, verbose=False, **options
    )
    assert comm.allgather(sizes)[1:] == [{10}, {4}]
