"""Plain loops on three ranks, against the same loop in one process without nnlo."""

from __future__ import annotations

import copy
import itertools
import os
import signal
from unittest import mock

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset, RandomSampler, WeightedRandomSampler

import nnlo
from nnlo.logs import LOG
from tests.mpi.bodies import bodies_test
from tests.support import loops, step_logs
from tests.support.loops import Alone, assert_alike_on_all, assert_close, assert_same, batches, network, running, train
from tests.support.rank_files import shared_folder

test = bodies_test(ranks=(3,), seconds=120, sampled=True)


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("mode", "options"), [("allreduce", {}), ("dsgd", {}), ("downpour", {}), ("downpour", {"transport": "mpi"})]
)
def body_log_every(comm, mode, options):
    history = step_logs.run_loop(comm, mode, log_every=step_logs.EVERY, **options)
    if history is not None:
        step_logs.assert_numbers_of_loop(history, is_synchronous=mode != "downpour")


@pytest.mark.sampled(1)
@pytest.mark.parametrize("options", [{}, {"hogwild": True}, {"mode": "allreduce", "master_trains": True}])
def body_fit_logs_every_few_steps(comm, options):
    updates = step_logs.Updates()
    history, _ = step_logs.fit(comm, log_every=step_logs.EVERY, callbacks=[updates], **options)
    if comm.rank == 0:
        step_logs.assert_means_of_updates(history, updates.seen)


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("samples", "drop_last"), [(40, False), (37, False), (13, False), (43, True)])
def body_every_sample_counts_once(comm, samples, drop_last):
    seen = []
    expected = train(Alone(), network(), batches(12, samples - samples % 4 * drop_last))
    with running(comm) as run:
        loader = batches(4, samples, drop_last=drop_last)
        note = lambda batch: seen.append(batch[2][: run.samples].tolist())  # noqa: E731
        state = train(run, network(), loader, each_step=note)
    assert_close(state, expected)
    by_worker = comm.allgather(seen)
    assert len({len(steps) for steps in by_worker}) == 1
    numbers = sorted(number for steps in by_worker for step in steps for number in step)
    assert numbers == sorted(2 * list(range(samples - samples % 4 * drop_last)))


def masked_loss(model, batch):
    counts = batch[2] % 5 < 2
    total = (F.cross_entropy(model(batch[0]), batch[1], reduction="none") * counts).sum()
    return total / counts.sum(), counts.sum()


def accumulate(run, loader, skips_sums):
    model = network()
    model, optimizer, loader = run.prepare(model, loops.momentum_sgd(model), loader)
    for _ in run.epochs(2):
        for step, batch in enumerate(loader, 1):
            is_last = step % 3 == 0 or step == len(loader)
            with run.no_sync(skips_sums and not is_last):
                run.backward(*masked_loss(model, batch))
            if is_last:
                optimizer.step()
                optimizer.zero_grad()
    return model.state_dict()


def step_after_the_batches(run, loader):
    model = network()
    model, optimizer, loader = run.prepare(model, loops.momentum_sgd(model), loader)
    for _ in run.epochs(2):
        for batch in loader:
            with run.no_sync(True):
                run.backward(loops.classify(model, batch))
        nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        optimizer.step()
        optimizer.zero_grad()
    return model.state_dict()


def fetch_between_the_passes(run, loader):
    model = network()
    model, optimizer, loader = run.prepare(model, loops.momentum_sgd(model), loader)
    endless = itertools.chain.from_iterable(itertools.repeat(loader))
    batch = next(endless)
    for _ in range(12):
        loss = loops.classify(model, batch)
        batch = next(endless)
        run.backward(loss / 2)
        optimizer.step()
        optimizer.zero_grad()
    return model.state_dict()


def contrast(run, loader):
    def loss(model, batch):
        keys = run.gather(model(batch[0].flip(1)))
        return F.cross_entropy(model(batch[0]) @ keys.T, (batch[2][:, None] == run.gather(batch[2])).int().argmax(1))

    return train(run, network(), loader, loss=loss)


def compete(run, loader):
    critic, forger = network(), nn.Linear(6, 6)
    critic, forger, first, second, loader = run.prepare(
        critic, forger, loops.momentum_sgd(critic), loops.momentum_sgd(forger), loader
    )
    for _ in run.epochs(2):
        for x, _, _ in loader:
            first.zero_grad()
            run.backward(F.softplus(-critic(x)).mean())
            run.backward(F.softplus(critic(forger(x).detach())).mean())
            first.step()
            second.zero_grad()
            run.backward(F.softplus(-critic(forger(x))).mean())
            second.step()
    return critic.state_dict(), forger.state_dict()


def scale_the_loss(run, loader):
    model = network()
    scaler = torch.amp.GradScaler("cpu", growth_interval=2)
    model, optimizer, loader, scaler = run.prepare(model, loops.momentum_sgd(model), loader, scaler)
    for _ in run.epochs(2):
        for batch in loader:
            optimizer.zero_grad()
            run.backward(scaler.scale(loops.classify(model, batch) * (torch.inf if 17 in batch[2] else 1)))
            scaler.step(optimizer)
            scaler.update()
    return model.state_dict(), scaler.get_scale()


def search_the_line(run, loader):
    model = network().double()
    optimizer = torch.optim.LBFGS(model.parameters(), max_iter=2, line_search_fn="strong_wolfe")
    model, optimizer, loader = run.prepare(model, optimizer, loader)
    for _ in run.epochs(1):
        for x, y, _ in loader:

            def closure(x=x, y=y):
                optimizer.zero_grad()
                loss = F.cross_entropy(model(x.double()), y)
                run.backward(loss)
                return loss

            optimizer.step(closure)
    return model.state_dict()


def normalize(run, loader):
    model = network(nn.SyncBatchNorm(8))
    return train(run, model, loader, loss=masked_loss, each_step=lambda batch: copy.deepcopy(model)(torch.randn(2, 6)))


SCRIPTS = {
    "tokens": lambda run, loader: train(run, network(), loader, loss=masked_loss),
    "accumulation": lambda run, loader: accumulate(run, loader, False),
    "no_sync": lambda run, loader: accumulate(run, loader, True),
    "a step after the batches": step_after_the_batches,
    "fetching between the passes": fetch_between_the_passes,
    "gather": contrast,
    "two optimizers": compete,
    "GradScaler": scale_the_loss,
    "closure": search_the_line,
    "SyncBatchNorm": normalize,
}


@pytest.mark.sampled(1)
@pytest.mark.parametrize("name", SCRIPTS)
def body_allreduce_is_one_process(comm, name):
    script = SCRIPTS[name]
    expected = script(Alone(), batches(6, 26))
    with running(comm) as run:
        assert_close(script(run, batches(2, 26)), expected)


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    "options",
    [
        {"mode": "local", "sync_every": 2},
        {"mode": "dsgt"},
        {"mode": "downpour", "synchronous": True},
        {"mode": "easgd", "synchronous": True},
        {"mode": "vote"},
    ],
)
def body_the_modes_train_as_in_fit(comm, options):
    optimizer = loops.plain_sgd if options["mode"] in ("dsgt", "vote") else loops.momentum_sgd
    hosted = {"master_trains": options["mode"] in ("local", "dsgt")}
    expected = loops.fitted(comm, network(), batches(4, 48), optimizer, **options, **hosted)
    with running(comm, **options) as run:
        assert_same(train(run, network(), batches(4, 48), optimizer), expected)


SAMPLERS = {
    "weighted": lambda: WeightedRandomSampler(range(1, 29), 28),
    "generator": lambda: RandomSampler(range(28), True, generator=torch.Generator().manual_seed(3)),
    "distributed": lambda: DistributedSampler(range(28), 1, 0),
}


@pytest.mark.sampled(1)
@pytest.mark.parametrize("sampler", list(SAMPLERS))
def body_nodes_with_unequal_parts_follow_a_sampler_as_in_fit(comm, sampler):
    model = network()
    options = {"step": loops.classify, "optimizer": loops.plain_sgd, "master_trains": True, "verbose": False}
    nnlo.fit(model, batches(4, 28, sampler=SAMPLERS[sampler]()), comm=comm, mode="dsgd", epochs=3, **options)
    expected = model.state_dict()
    with running(comm, mode="dsgd") as run:
        model = network()
        model, optimizer, loader = run.prepare(
            model, loops.plain_sgd(model), batches(4, 28, sampler=SAMPLERS[sampler]())
        )
        for _ in run.epochs(3):
            for batch in loader:
                loops.take_step(run, model, optimizer, batch)
        assert_close(model.state_dict(), expected)


MODES = ("allreduce", "local", "dsgd", "downpour", "easgd")


@pytest.mark.sampled(1)
@pytest.mark.parametrize("mode", MODES)
def body_evaluation_and_early_stopping(comm, mode):
    with running(comm, mode=mode, early_stopping="val_loss,<,1") as run:
        model = network(nn.BatchNorm1d(8))
        model, optimizer, loader, shard = run.prepare(model, loops.adamw(model), batches(4, 46), batches(5, 23))
        next(iter(loader))
        losses = []
        for epoch in run.epochs(20):
            model.train()
            for batch in loader:
                optimizer.zero_grad()
                run.backward(loops.classify(model, batch))
                optimizer.step()
                run.log(number=batch[2].float().mean())
            model.eval()
            with run.centre(), torch.no_grad():
                assert_alike_on_all(run, model.state_dict())
                parts = [(loops.classify(model, batch) * len(batch[0]), len(batch[0])) for batch in shard]
                total, count = map(sum, zip(*parts, strict=True))
                losses.append(run.mean(total / count, count).item())
                assert losses[-1] == pytest.approx(loops.classify(model, loops.dataset(23)[:]).item(), abs=1e-5)
            run.log(val_loss=abs(epoch - 1.0))
        history = run.finish()
        assert len(losses) == 3
        means = [entry["number"] for entry in history["epochs"]]
        assert mode in ("downpour", "easgd") or means == pytest.approx([22.5] * 3)  # their epochs overlap
        assert loops.classify(model, loops.dataset(23)[:]).item() == pytest.approx(losses[1], abs=1e-5)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize(("stop", "everyone"), [("epoch", True), ("epoch", False), ("all", False)])
def body_leaving_early(comm, mode, stop, everyone):
    with running(comm, mode=mode) as run:
        model = network()
        model, optimizer, loader = run.prepare(model, loops.adamw(model), batches(2))
        for _ in range(3):
            for step, batch in enumerate(loader):
                if step == 2 and (everyone or run.worker == 1):
                    break
                optimizer.zero_grad()
                run.backward(loops.classify(model, batch))
                optimizer.step()
            if stop == "all" and run.worker == 1:
                break
        history = run.finish()
        assert len(history["epochs"]) == (1 if stop == "all" else 3)
        assert_alike_on_all(run, model.state_dict())


@pytest.mark.sampled(1)
@pytest.mark.parametrize("mode", ["allreduce", "local", "downpour"])
def body_counting_steps(comm, mode):
    with running(comm, mode=mode) as run:
        model = network()
        model, optimizer, loader = run.prepare(model, loops.adamw(model), batches(4, 26))
        for batch in itertools.islice(itertools.chain.from_iterable(itertools.repeat(loader)), 14):
            optimizer.zero_grad()
            run.backward(loops.classify(model, batch))
            optimizer.step()
        run.finish()
        assert_alike_on_all(run, model.state_dict())


def body_evaluating_alone_is_warned_of(comm):
    with running(comm) as run, mock.patch.object(LOG, "warning") as warn:
        model = network()
        model, optimizer, loader = run.prepare(model, loops.adamw(model), batches(4))
        for batch in loader:
            run.backward(loops.classify(model, batch))
            optimizer.step()
        if run.is_main:
            list(run.prepare(batches(4)))
        run.finish()
    assert sum("only its shard" in call.args[0] for call in warn.call_args_list) == (comm.rank == 0)


class Stream(IterableDataset):
    def __iter__(self):
        return iter(loops.dataset(22))


@pytest.mark.sampled(2)
@pytest.mark.parametrize("mode", ["allreduce", "local", "downpour"])
def body_a_stream(comm, mode):
    seen = []
    with running(comm, mode=mode) as run:
        note = lambda batch: seen.extend(batch[2][: run.samples].tolist())  # noqa: E731
        train(run, network(), DataLoader(Stream(), 3), each_step=note)
    assert sorted(comm.allreduce(seen)) == sorted(2 * list(range(22)))


def interrupted(comm, folder, at_step, **options):
    """The result of a run on the workers, and the samples that this rank has trained on."""
    seen = []
    steps = itertools.count(1)
    state = None

    def note(batch):
        seen.extend(batch[2][: run.samples].tolist())
        if next(steps) == at_step and run.is_main:
            os.kill(os.getpid(), signal.SIGUSR1)

    with running(comm, checkpoint=folder, restore="auto", **options) as run:
        model = network(nn.BatchNorm1d(8), nn.Dropout(0.2))
        state = train(run, model, batches(3, 60, shuffle=True), loops.adamw, epochs=3, each_step=note)
    return state, seen


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("options", "step"),
    [
        ({"mode": "allreduce"}, 7),
        ({"mode": "allreduce"}, 12),
        ({"mode": "local", "sync_every": 2}, 12),
        ({"mode": "dsgd"}, 12),
        ({"mode": "downpour", "synchronous": True}, 12),
    ],
)
def body_resuming(comm, options, step):
    with shared_folder(comm) as folder:
        expected, _ = interrupted(comm, folder / "whole", None, **options)
        assert_same(interrupted(comm, folder / "whole", None, **options), (expected, []))
        assert interrupted(comm, folder / "parts", step, **options)[0] is None
        assert_same(interrupted(comm, folder / "parts", None, **options)[0], expected)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("mode", ["allreduce", "local", "downpour"])
def body_resuming_with_more_ranks(comm, mode):
    pair = comm.Split(comm.rank // 2)
    with shared_folder(comm) as folder:
        seen = interrupted(pair, folder, 13, mode=mode)[1] if comm.rank < 2 else []
        comm.Barrier()
        seen += interrupted(comm, folder, None, mode=mode)[1]
    assert sorted(comm.allreduce(seen)) == sorted(3 * list(range(60)))
    pair.Free()
