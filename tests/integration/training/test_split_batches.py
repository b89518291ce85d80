"""With split batches, any number of workers trains as one process does."""

from __future__ import annotations

import logging
import os
from collections import Counter

import h5py
import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

import nnlo
from nnlo.comm.costs import Costs, Fault, FaultKind
from nnlo.comm.virtual import VirtualWorld
from nnlo.comm.virtual.transport import VirtualTransport
from nnlo.data import buffer
from nnlo.errors import OptionsError
from tests.support.split_cases import FIXED, FORMS, Case, Stream, assert_same_training, assert_same_weights

X = torch.randn(33, 4, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
Y = X[:, :3].argmax(1)
SAMPLES = list(zip(X, Y, strict=True))


def fit(workers, data=None, layer=nn.Identity, **changes):
    """The weights and the history. The last batch of the default data has 3 samples, all of them the first worker's."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 6), layer(6), nn.Tanh(), nn.Linear(6, 3)).double()
    options = {"optimizer": "sgd", "lr": 0.1, "epochs": 2, "split_batches": True, "verbose": False}
    options["comm"] = VirtualWorld(1 + workers)
    history = nnlo.fit(model, DataLoader(SAMPLES, 10) if data is None else data, **options | changes)
    return model.state_dict(), history


@pytest.mark.sampled(1)
@pytest.mark.parametrize("seed", range(int(os.environ.get("NNLO_TEST_JOBS", len(FORMS)))))
def test_any_number_of_workers_is_one_process(seed, tmp_path):
    case = Case(seed, tmp_path)
    case.write_file()
    alone = case.fit(None)
    if case.form in FIXED:
        assert_same_weights(alone[0], case.train_plainly())
    first, second, third = np.random.default_rng(seed).permutation([2, 3, 5]).tolist()
    resumed = case.fit(VirtualWorld(1 + second), **case.interrupt(VirtualWorld(1 + first)))
    assert resumed[1]["restored"]
    assert_same_training(resumed, alone)
    fault = Fault(1 + seed % third, 1 + seed % 5, FaultKind.DIE)
    bereft = case.fit(VirtualWorld(1 + third, costs=Costs(compute=1e-3, notice=0.02), faults=[fault]))
    assert len(bereft[1]["lost"]) == 1
    assert_same_training(bereft, alone)


def manual_step(model, batch, optimizers):
    loss = nn.functional.cross_entropy(model(batch[0]), batch[1])
    optimizers.zero_grad()
    loss.backward()
    optimizers.step()
    return loss


OPTIONS = {
    "ema": {"ema": 0.8, "schedule": "cosine", "warmup": 0.5},
    "rounds": {"rounds": 6, "epochs": None, "schedule": "linear"},
    "no rate": {"optimizer": None, "lr": None},
    "buckets": {"bucket_mib": 0.0001, "clip_norm": 0.1},
    "closure": {"optimizer": "lbfgs", "optimizer_params": {"max_iter": 2}, "sync_every": 2},
    "full batch": {"batch": "all"},
    "manual": {"step": manual_step, "optimizer": lambda model: torch.optim.SGD(model.parameters(), 0.1), "lr": None},
    "SyncBatchNorm": {"layer": nn.SyncBatchNorm},
    "class weights": {"class_weights": "balanced", "train_split": 0.8},
    "nan": {"data": DataLoader([(X[0] * torch.nan, Y[0]), *SAMPLES][::-1], 9), "max_bad_updates": 2},
}


@pytest.mark.sampled(1)
@pytest.mark.parametrize("name", OPTIONS)
def test_options_mean_what_they_do_for_one_worker(name):
    assert_same_training(fit(5, **OPTIONS[name]), fit(1, mode="allreduce", split_batches=False, **OPTIONS[name]))


@pytest.mark.sampled(1)
@pytest.mark.parametrize("sync_every", [1, 2])
def test_parts_without_a_counted_label_weigh_nothing(sync_every):
    loader = DataLoader([(x, y if row in (0, 1, 10) else y * 0 - 100) for row, (x, y) in enumerate(SAMPLES)], 10)
    options = {"loss": nn.CrossEntropyLoss(), "sync_every": sync_every}
    torch.testing.assert_close(fit(5, loader, **options)[0], fit(1, loader, **options)[0], rtol=0, atol=1e-14)


def test_a_manager_implies_the_mode():
    class Builder(nnlo.ModelBuilder):
        def build_model(self):
            return nn.Linear(4, 3).double()

    def train(ranks):
        algo = nnlo.Algo("adam", sync_every=2)
        data = DataLoader(SAMPLES, 7)
        manager = nnlo.MPIManager(
            VirtualWorld(ranks), data, algo, Builder(), 2, None, None, split_batches=True, output=None
        )
        history = manager.train()
        assert (history["arguments"]["mode"], history["epochs"][0]["updates"]) == ("split", 3)
        return manager.model.state_dict(), history

    assert_same_training(train(4), train(2))


def test_a_second_fit_goes_on_with_the_generator():
    loaders = [DataLoader(SAMPLES, 10, shuffle=True, generator=torch.Generator().manual_seed(1)) for _ in range(2)]
    fit(3, loaders[0], epochs=1)
    list(loaders[1])
    assert torch.equal(*(loader.generator.get_state() for loader in loaders))


def test_parts_are_read_once_and_have_random_numbers_of_their_own():
    draws = []

    def collate(samples):
        if nnlo.get_worker_info().epoch:
            draws.append((len(samples), torch.rand(()).item()))
        return torch.utils.data.default_collate(samples)

    fit(3, DataLoader(SAMPLES, 10, collate_fn=collate), gather_loss=False)  # without the trial of epoch 2
    assert Counter(size for size, _ in draws) == {4: 3, 3: 7}
    assert len({number for _, number in draws}) == 10


@pytest.mark.sweep
@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize("preload", [0, 1])
def test_workers_share_the_reading_of_a_large_sorted_file(preload, tmp_path, monkeypatch):
    labels = np.arange(6410) * 3 // 6410
    features = np.eye(4)[labels] + np.random.default_rng(0).normal(0, 0.1, (len(labels), 4))
    with h5py.File(tmp_path / "sorted.h5", "w") as file:
        file.update(features=features, labels=labels)
    read = []
    fill = buffer.ShuffleBuffer._fill

    def count_rows(self, file, spans, *arguments):
        read.extend(stop - start for start, stop in spans)
        return fill(self, file, spans, *arguments)

    monkeypatch.setattr(buffer, "KEPT_BYTES", 0)
    monkeypatch.setattr(buffer.ShuffleBuffer, "_fill", count_rows)
    options = {"batch": 200, "shuffle_buffer": 800, "epochs": 1, "val_data": (features, labels), "lr": 0.5}
    alone = fit(1, tmp_path / "sorted.h5", preload_data=preload, **options)
    read_alone = sum(read)
    read.clear()
    assert_same_training(fit(15, tmp_path / "sorted.h5", preload_data=preload, **options), alone)
    assert read_alone < 1.15 * len(labels)
    assert sum(read) <= 2 * read_alone
    assert alone[1]["epochs"][-1]["val_acc"] > 0.99


def test_a_step_between_hosts_has_one_collective_besides_that_of_the_gradient(monkeypatch):
    calls = []
    for name in ("all_reduce", "all_gather", "broadcast"):
        collective = getattr(VirtualTransport, name)
        monkeypatch.setattr(VirtualTransport, name, lambda *given, run=collective: calls.append(run) or run(*given))
    fit(2, layer=nn.BatchNorm1d, sync_batchnorm=False, rounds=1, epochs=None)
    of_one_step = len(calls)
    calls.clear()
    fit(2, layer=nn.BatchNorm1d, sync_batchnorm=False, rounds=2, epochs=None)
    assert len(calls) - of_one_step == 2 * 2


SYNCHRONOUS = {"split_batches": None, "mode": "downpour", "synchronous": True}


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("workers", "options", "text"),
    [
        (3, {}, "global batch 10, in 3 parts; 4 steps an epoch"),
        (6, {}, "parts of one sample"),
        (4, {"data": SAMPLES, "batch": 3}, "some workers rest"),
        (6, {"layer": nn.BatchNorm1d}, "on which squeeze() may fail"),
        (2, {"batch": "all"}, "each step takes all samples, in 2 parts"),
        (2, SYNCHRONOUS, "20 (to keep it at 10 on any number of ranks, leave out mode='downpour' and `synchronous`)"),
        (2, {**SYNCHRONOUS, "sync_every": 2}, "global batch 40 (to keep it at 20 "),
    ],
)
def test_the_log_tells_what_the_workers_change(workers, options, text, caplog):
    with caplog.at_level(logging.INFO, "nnlo"):
        fit(workers, **options)
    assert caplog.text.count(text) == 1


@pytest.mark.parametrize("sync_every", [1, 2])
def test_split_batches_are_not_advised_for_a_global_batch_that_they_would_not_change(sync_every, caplog):
    with caplog.at_level(logging.INFO, "nnlo"):
        fit(2, split_batches=None, mode="downpour", sync_every=sync_every)
    assert "a master and 2 workers" in caplog.text
    assert "to keep it" not in caplog.text


@pytest.mark.parametrize(("latency", "is_said"), [(0.5, True), (0.05, False), (1e-6, False)])
def test_a_long_wait_for_the_server_is_named(latency, is_said, caplog):
    world = VirtualWorld(3, costs=Costs(compute=lambda peer, samples: 0.01 * peer**2, latency=latency))
    with caplog.at_level(logging.INFO, "nnlo"):
        fit(2, comm=world, split_batches=False, synchronous=True)
    assert ("waiting for the server" in caplog.text) == is_said


class Sharded(Stream):
    shards_itself = True


class Unseeded(Stream):
    def __iter__(self):
        return (self.items[row] for row in np.random.default_rng().permutation(len(self.items)))


@pytest.mark.parametrize(
    ("data", "batch", "text"),
    [
        (Sharded(SAMPLES), 10, "shards_itself"),
        (Unseeded(SAMPLES), 10, "other batches on each worker"),
    ],
)
def test_data_that_cannot_be_cut_are_refused(data, batch, text):
    with pytest.raises(OptionsError, match=text):
        fit(3, data, batch=batch)


@pytest.mark.parametrize("splits", [False, True])
def test_a_resumed_run_keeps_the_option(splits, tmp_path):
    fit(2, mode="allreduce", split_batches=splits, checkpoint=tmp_path)
    saved, current = ("split", "allreduce") if splits else ("allreduce", "split")
    with pytest.raises(OptionsError, match=f"the saved run had mode='{saved}', and this run has mode='{current}'"):
        fit(2, mode="allreduce", split_batches=not splits, restore=tmp_path, epochs=3)


@pytest.mark.parametrize(
    "options",
    [
        {"mode": "downpour"},
        {"mode": "local"},
        {"mode": "dsgd"},
        {"data_split": "even"},
        {"scale": "auto"},
        {"n_processes": 2},
    ],
    ids=str,
)
def test_options_that_change_the_steps_are_refused(options):
    data = torch.zeros(8, 2), torch.zeros(8).long()
    with pytest.raises(OptionsError, match=f"split_batches.*{min(options)}"):
        nnlo.fit(nn.Linear(2, 2), data, split_batches=True, comm=VirtualWorld(3), **options)


def test_a_stream_may_begin_with_a_short_batch():
    data = DataLoader(Stream(list(DataLoader(SAMPLES, 10))[::-1]), None)
    assert_same_weights(fit(3, data, batch=10)[0], fit(1, data, batch=10, split_batches=False, mode="allreduce")[0])
