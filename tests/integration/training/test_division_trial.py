"""`fit` divides a batch only where its parts give the result of the whole, and does so wherever they do."""

from __future__ import annotations

import io
import itertools
import logging
import random

import h5py
import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, IterableDataset

import nnlo
from nnlo.comm.virtual import VirtualWorld
from nnlo.manager.setup import loss_rule
from nnlo.manager.setup.division import samples
from tests.conformance.layouts.kinds import LAYERS
from tests.support.batch_losses import SAMPLES, X, Y, assert_same_model, build, dice
from tests.support.hard_programs import PROGRAMS, WHOLE, Program, pad, plain_step, pool_all, step_with, summed

SIGNS = {"whole": WHOLE, "added": "the losses of the parts are added", "collated": "each batch is collated whole"}


@pytest.fixture
def log(caplog):
    caplog.set_level(logging.INFO, "nnlo")
    return caplog


def read_way(log):
    assert "cannot compare" not in log.text
    return next((way for way, sign in SIGNS.items() if sign in log.text), "divided")


@pytest.mark.filterwarnings("ignore:.*torch.jit.script")
@pytest.mark.sampled(3)
@pytest.mark.parametrize("name", PROGRAMS)
@pytest.mark.parametrize("is_small", [True, False], ids=["global batch", "local batch"])
def test_a_program_trains_as_in_a_plain_loop(name, is_small, log, monkeypatch):
    if not is_small:
        monkeypatch.setattr(samples, "_SMALL_WORK", 0)
    program = PROGRAMS[name]
    model, history = program.fit(VirtualWorld(4))
    plain, loss = program.train_plainly()
    assert read_way(log) == program.way
    assert_same_model(model, plain)
    assert history["epochs"][-1]["loss"] == pytest.approx(loss, abs=1e-9)
    assert [program.cause in text for text in history.get("warnings", [])] == [True] * (program.way == "whole")


@pytest.mark.parametrize("options", [{}, {"micro_batch": 2}, {"batch_shares": [5, 1, 2]}, {"share_validation": True}])
def test_a_sum_is_trained_and_logged_as_in_one_process(options):
    program = Program("added", step=step_with(summed), batch=10)
    model, history = program.fit(VirtualWorld(4), val_data=DataLoader(SAMPLES, 11), **options)
    plain, loss = program.train_plainly()
    assert_same_model(model, plain)
    last = history["epochs"][-1]
    assert last["loss"] == pytest.approx(loss, abs=1e-9)
    assert last["val_loss"] == pytest.approx(summed(plain(X), Y).item() / 3, abs=1e-9)


@pytest.mark.parametrize("options", [{"gather_loss": False}, {}])
def test_a_loss_object_that_sums_is_added_without_its_outputs(options, log, monkeypatch):
    monkeypatch.setattr(loss_rule, "_MOST_BYTES", 1)
    program = Program("added", loss=nn.CrossEntropyLoss(reduction="sum"))
    model, history = program.fit(VirtualWorld(4), **options)
    assert_same_model(model, program.train_plainly()[0])
    assert read_way(log) == "added"
    assert "warnings" not in history


def test_without_the_trial_the_loss_stays_on_local_batches():
    program = PROGRAMS["Dice in a step"]
    model, history = program.fit(VirtualWorld(4), gather_loss=False, epochs=1)
    plain = build()
    optimizer = torch.optim.SGD(plain.parameters(), 0.02)
    for x, y in program.loader:
        optimizer.zero_grad()
        parts = zip(x.split([4, 4, 3]), y.split([4, 4, 3]), strict=True)
        sum(dice(plain(rows), labels) * len(rows) / 11 for rows, labels in parts).backward()
        optimizer.step()
    assert_same_model(model, plain)
    assert "warnings" not in history


@pytest.mark.parametrize("name", ["Dice in a step", "summed step", "padding that counts"])
def test_a_resumed_run_keeps_the_decision(name, tmp_path, log, monkeypatch):
    program = PROGRAMS[name]
    program.fit(VirtualWorld(4), epochs=1, checkpoint=tmp_path)
    monkeypatch.delattr(loss_rule, "TrialSamples")  # of the set-up's trial; the first step has its own
    program.fit(VirtualWorld(2), epochs=2, checkpoint=tmp_path, restore=tmp_path)
    log.clear()
    model, _ = program.fit(VirtualWorld(3), epochs=3, checkpoint=tmp_path, restore=tmp_path)
    assert read_way(log) == program.way
    assert_same_model(model, program.train_plainly(epochs=3)[0])


def test_a_run_that_began_on_one_worker_is_tried_when_it_resumes_on_more(tmp_path, log):
    program = PROGRAMS["Dice in a step"]
    program.fit(VirtualWorld(2), epochs=1, checkpoint=tmp_path)
    model, _ = program.fit(VirtualWorld(4), checkpoint=tmp_path, restore=tmp_path)
    assert read_way(log) == "whole"
    assert_same_model(model, program.train_plainly()[0])


class Stream(IterableDataset):
    def __iter__(self):
        return iter(SAMPLES)


@pytest.mark.parametrize("name", ["Dice in a step", "summed step", "padding that counts", "padding that is ignored"])
def test_a_stream_is_tried_too(name, log):
    model, _ = PROGRAMS[name]._replace(samples=Stream()).fit(VirtualWorld(4))
    assert read_way(log) == PROGRAMS[name].way
    assert_same_model(model, PROGRAMS[name].train_plainly()[0])


def pad_with_lengths(rows):
    x, y = pad(rows)
    return x, y, x.any(2).sum(1)


def mask_by_longest(model, batch):
    """It fails on rows whose longest sample does not fill the padding."""
    x, y, lengths = batch
    mask = torch.arange(lengths.max()) < lengths[:, None]
    return pool_all(model, (x.where(mask[..., None].expand_as(x), 0), y))


def test_the_cure_for_a_mask_that_is_too_short_is_named():
    program = Program("whole", step=mask_by_longest, collate=pad_with_lengths)
    model, history = program.fit(VirtualWorld(4))
    assert_same_model(model, program.train_plainly()[0])
    [warning] = history["warnings"]
    assert "from x.size(1), not lengths.max()" in warning
    assert "any number of samples" not in warning


def test_the_cure_for_padding_that_counts_with_sample_sizes_is_named():
    sizes = [len(pad([sample])[0][0]) for sample in SAMPLES]
    _, history = PROGRAMS["padding that counts"].fit(VirtualWorld(4), sample_sizes=sizes)
    [warning] = history["warnings"]
    assert "mask the padding or drop sample_sizes" in warning


def test_a_collate_fn_that_needs_two_samples_stays_divided_if_the_step_fails_on_a_whole_collation(log):
    def collate(rows):
        assert len(rows) > 1
        return pad_with_lengths(rows)

    def step(model, batch):
        x, y, lengths = batch
        assert x.size(1) == lengths.max()
        return plain_step(model, (x[:, 0], y))

    program = Program("divided", step=step, collate=collate)
    model, _ = program.fit(VirtualWorld(3))
    assert read_way(log) == "divided"
    assert_same_model(model, program.train_plainly()[0])


def test_a_random_collate_fn_gives_the_batches_of_one_worker(log):
    def collate(rows):
        x, y = pad(rows)
        return x + torch.randn_like(x), y

    program = Program("collated", step=pool_all, collate=collate)
    model, _ = program.fit(VirtualWorld(4), seed=0)
    assert read_way(log) == "collated"
    assert_same_model(model, program.fit(VirtualWorld(2), seed=0)[0])


def rank_pairs(model, batch):
    """Its second term is 0 for samples of one class, and has the same form."""
    x, y = batch
    output = model(x)
    differs = (y[:, None] != y).to(output.dtype)
    return F.cross_entropy(output, y) + (differs * (output[:, None, 0] - output[:, 0]).square()).mean()


@pytest.mark.parametrize("shuffle", [None, False])
def test_the_trial_draws_from_all_over_a_sorted_file_if_training_does(shuffle, tmp_path, log):
    with h5py.File(tmp_path / "sorted.h5", "w") as file:
        file["features"] = np.random.default_rng(0).normal(size=(192, 4))
        file["labels"] = np.arange(192) // 64
    models = [build(), build()]
    for ranks, model in zip((2, 4), models, strict=True):
        options = {"batch": 16, "epochs": 1, "optimizer": "sgd", "lr": 0.02, "seed": 0, "verbose": False}
        options |= {"step": rank_pairs, "shuffle": shuffle, "split_batches": True}
        nnlo.fit(model, str(tmp_path / "sorted.h5"), comm=VirtualWorld(ranks), **options)
    assert read_way(log) == ("divided" if shuffle is False else "whole")
    assert "from now on" not in log.text
    assert_same_model(*models)


# Noise and rounding.


def autoencode(noise, reduce):
    def step(model, batch):
        hidden = model[:3](batch[0])
        code = hidden + noise(hidden)
        return reduce((model[3](code) - batch[0][:, :3]).square()) + reduce(hidden.square())

    return step


def random_mixup(share):
    def step(model, batch):
        x, y = batch
        others, own = torch.randperm(len(x)), share()
        output = model(own * x + (1 - own) * x[others])
        return own * F.cross_entropy(output, y) + (1 - own) * F.cross_entropy(output, y[others])

    return step


def draw_until_small(hidden):
    while (noise := torch.randn(())).abs() > 0.4:
        pass
    return noise


OWN_GENERATOR = np.random.default_rng(0)
NOISY = {
    "dropout": Program("divided", model=lambda: build(lambda _: nn.Dropout())),
    "scripted dropout": Program("divided", model=lambda: build(lambda _: torch.jit.script(nn.Dropout()))),
    "randn": Program("divided", step=autoencode(torch.randn_like, torch.mean)),
    "NumPy": Program("divided", step=autoencode(lambda x: torch.tensor(np.random.randn(*x.shape)), torch.mean)),
    "generator": Program("divided", step=autoencode(lambda x: torch.tensor(OWN_GENERATOR.random(x.shape)), torch.mean)),
    "Gumbel": Program("divided", step=autoencode(F.gumbel_softmax, torch.mean)),
    "one number": Program("divided", step=autoencode(lambda _: random.random(), torch.mean)),
    "rejection": Program("divided", step=autoencode(draw_until_small, torch.mean)),
    "summed VAE": Program("added", step=autoencode(torch.randn_like, torch.sum)),
    "rsample": Program("added", step=autoencode(lambda x: torch.distributions.Normal(x, 1).rsample(), torch.sum)),
    "Dice with dropout": Program("whole", model=lambda: build(lambda _: nn.Dropout()), step=step_with(dice)),
    "mixup by NumPy": Program("whole", step=random_mixup(lambda: np.random.beta(2, 2))),
    "mixup by torch": Program("whole", step=random_mixup(torch.distributions.Beta(2.0, 2.0).sample)),
}


@pytest.mark.sampled(4)
@pytest.mark.filterwarnings("ignore:.*torch.jit.script")
@pytest.mark.parametrize("name", NOISY)
def test_noise_neither_costs_the_speed_nor_hides_a_difference(name, log):
    NOISY[name].fit(VirtualWorld(4), epochs=1)
    assert read_way(log) == NOISY[name].way


class Block(nn.Sequential):
    def __init__(self):
        layers = [nn.Conv2d(8, 8, 3, padding=1, bias=False), nn.BatchNorm2d(8), nn.ReLU(inplace=True)]
        super().__init__(*layers, nn.Conv2d(8, 8, 3, padding=1), nn.BatchNorm2d(8))

    def forward(self, x):
        return (x + super().forward(x)).relu()


def resnet():
    blocks = [Block() for _ in range(12)]
    return nn.Sequential(nn.Conv2d(3, 8, 3), nn.MaxPool2d(2), *blocks, nn.Flatten(), nn.Linear(72, 3))


class Transformer(nn.Module):
    def __init__(self):
        super().__init__()
        self.rnn = nn.GRU(8, 8, 2, dropout=0.5, batch_first=True)
        self.encoder = nn.TransformerEncoder(nn.TransformerEncoderLayer(8, 2, 16, 0.3, batch_first=True), 2)
        self.head = nn.Linear(8, 3)

    def forward(self, x):
        hidden = self.rnn(x.flatten(1, 2))[0]
        return self.head(checkpoint(self.encoder, hidden, use_reentrant=False).mean(1))


def autocasting_step(model, batch):
    with torch.autocast("cpu", torch.bfloat16):
        return plain_step(model, batch)


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("make", [resnet, Transformer])
@pytest.mark.parametrize("precision", ["float32", "amp", "autocast", "bfloat16"])
def test_rounding_does_not_cost_the_speed(make, precision, log):
    torch.manual_seed(0)
    dtype = torch.bfloat16 if precision == "bfloat16" else torch.float32
    data = list(zip(torch.randn(22, 3, 8, 8).to(dtype), Y, strict=False))
    step = autocasting_step if precision == "autocast" else plain_step
    program = Program("divided", model=lambda: make().to(dtype), step=step, samples=data, batch=22)
    _, history = program.fit(VirtualWorld(4), epochs=1, amp="bf16" if precision == "amp" else None)
    assert read_way(log) == "divided"
    assert "warnings" not in history


# What the trial costs, and what it leaves.


def test_the_trial_leaves_no_trace():
    def train(**options):
        calls = [0]
        generator = np.random.default_rng(0)

        def step(model, batch):
            calls[0] += 1
            return plain_step(model, batch) * (1 + calls[0] / 100 + generator.random() + random.random())

        def make():
            model = build(nn.BatchNorm1d).append(nn.Dropout())
            nn.init.zeros_(model[3].weight)
            return model

        model, _ = Program("divided", model=make, step=step).fit(VirtualWorld(4), seed=0, **options)
        return model.state_dict(), calls

    torch.testing.assert_close(train(), train(gather_loss=False), rtol=0, atol=0)


def test_a_large_model_gets_no_more_samples_than_in_a_step(monkeypatch):
    monkeypatch.setattr(samples, "_SMALL_WORK", 0)
    sizes = io.StringIO()  # the trial would undo what the step does to a list

    def step(model, batch):
        print(len(batch[0]), file=sizes)
        return plain_step(model, batch)

    Program("divided", step=step, batch=33).fit(VirtualWorld(4), epochs=1)
    assert max(map(int, sizes.getvalue().split())) == 11


def test_a_batch_that_does_not_fit_is_tried_with_fewer_samples(log):
    def step(model, batch):
        if len(batch[0]) > 11:
            raise torch.OutOfMemoryError
        return summed(model(batch[0]), batch[1])

    Program("added", step=step, batch=33).fit(VirtualWorld(4), epochs=1)
    assert read_way(log) == "added"


@pytest.mark.parametrize("gathers", [False, True])
def test_a_step_with_an_iterator_is_computed_whole_unless_it_gathers(gathers):
    factors = itertools.repeat(1.0)

    def step(model, batch):
        pair = model(batch[0]), batch[1]
        return dice(*(nnlo.gather(pair) if gathers else pair)) * next(factors)

    program = Program("divided" if gathers else "whole", step=step)
    model, history = program.fit(VirtualWorld(4))
    assert_same_model(model, program.train_plainly()[0])
    assert ["the iterator step.factors" in text for text in history.get("warnings", [])] == [True] * (not gathers)


@pytest.mark.sampled(4)
@pytest.mark.slow
@pytest.mark.parametrize("kind", LAYERS)
def test_a_layer_with_further_state_stays_divided(kind, log):
    def make():
        layer = LAYERS[kind](4, 3).double()
        if kind == "pruned":  # virtual ranks copy the model, which torch refuses while this weight has a graph
            layer.weight = layer.weight.detach()
        return layer

    Program("divided", model=make).fit(VirtualWorld(4), epochs=1)
    assert read_way(log) == "divided"
