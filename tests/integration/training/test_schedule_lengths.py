"""A schedule that does not end with the training gets a warning, with the number to write."""

from __future__ import annotations

import logging
from functools import partial

import pytest
import torch
from torch.optim import lr_scheduler as schedulers
from torch.utils.data import DataLoader

import nnlo
from nnlo.comm.virtual import VirtualWorld
from tests.support.seeded_runs import DATA, build

# Each training has 3 epochs of 12 batches.


def cosine(steps):
    return partial(schedulers.CosineAnnealingLR, T_max=steps)


def one_cycle(steps):
    return partial(schedulers.OneCycleLR, max_lr=0.1, total_steps=steps)


def after_warm_up(make):
    return lambda optimizer: schedulers.SequentialLR(optimizer, [schedulers.LinearLR(optimizer), make(optimizer)], [5])


def chained(optimizer):
    return schedulers.ChainedScheduler([schedulers.LinearLR(optimizer), cosine(99)(optimizer)])


def fit(scheduler, **options):
    options = {"epochs": 3, "batch": 2, "scheduler_interval": "step", "verbose": False, **options}
    nnlo.fit(build(), DATA, scheduler=scheduler, **options)


def read_advice(caplog):
    return "".join(text.partition(": ")[2] for text in caplog.messages if text.startswith("the schedule"))


@pytest.mark.sampled(6)
@pytest.mark.parametrize(
    ("scheduler", "interval", "advice"),
    [
        (one_cycle(36), "epoch", "give scheduler_interval='step', or write total_steps=3"),
        (cosine(99), "epoch", "give scheduler_interval='step' and write T_max=36, or write T_max=3"),
        (cosine(3), "step", "write T_max=36"),
        (partial(schedulers.PolynomialLR, total_iters=72), "step", "write total_iters=36"),
        (partial(schedulers.LinearLR, start_factor=1, end_factor=0, total_iters=72), "step", "write total_iters=36"),
        (after_warm_up(cosine(67)), "step", "write T_max=31"),
        (chained, "step", "write T_max=36"),
        (one_cycle(36), "step", ""),
        (cosine(3), "epoch", ""),
        (cosine(2), "epoch", ""),
        (after_warm_up(cosine(31)), "step", ""),
        (after_warm_up(cosine(36)), "step", ""),
        (schedulers.LinearLR, "step", ""),
        (partial(schedulers.CosineAnnealingWarmRestarts, T_0=4), "step", ""),
    ],
)
def test_fit_advises_on_each_kind_of_scheduler(scheduler, interval, advice, caplog):
    fit(scheduler, scheduler_interval=interval)
    assert read_advice(caplog) == advice


@pytest.mark.sampled(3)
@pytest.mark.parametrize(
    "options",
    [
        {},
        {"mode": "allreduce"},
        {"mode": "allreduce", "data_split": "dirichlet:alpha=5"},
        {"mode": "allreduce", "batch": "all"},
        {"mode": "allreduce", "rounds": 7, "epochs": None},
        {"mode": "downpour"},
        {"mode": "downpour", "synchronous": True},
        {"mode": "local", "sync_every": 2},
        {"mode": "dsgd"},
    ],
    ids=str,
)
def test_the_advised_number_is_that_of_the_steps_taken(options, caplog):
    made = []

    def make(optimizer):
        made.append(cosine(999)(optimizer))
        return made[-1]

    fit(make, comm=VirtualWorld(6), **options)
    assert read_advice(caplog) == f"write T_max={made[-1].last_epoch}"


@pytest.mark.parametrize(("length", "calls", "steps"), [(11, 3, 3), (12, 1, 12)])
def test_a_fit_of_one_epoch_counts_steps_only_if_the_length_is_exact(length, calls, steps):
    model = build()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    scheduler = cosine(length)(optimizer)
    for _ in range(calls):
        nnlo.fit(model, DATA, optimizer=optimizer, scheduler=scheduler, epochs=1, batch=2, verbose=False)
    assert scheduler.last_epoch == steps


def test_no_number_is_advised_where_timing_decides_the_steps(caplog):
    fit(cosine(36), mode="downpour", n_masters=3, comm=VirtualWorld(7))
    assert not read_advice(caplog)


def test_a_resumed_run_gets_no_warning(tmp_path, caplog):
    fit(cosine(36), checkpoint=tmp_path)
    fit(cosine(36), checkpoint=tmp_path, restore="auto", epochs=4)
    assert not read_advice(caplog)


def test_the_first_line_has_the_steps_of_an_epoch(caplog):
    caplog.set_level(logging.INFO, "nnlo")
    fit(partial(schedulers.LambdaLR, lr_lambda=lambda step: 1), mode="allreduce", comm=VirtualWorld(4))
    assert "4 steps an epoch" in next(text for text in caplog.messages if "parameters" in text)


@pytest.mark.sampled(3)
@pytest.mark.parametrize(
    ("make", "every", "last_epoch", "advice"),
    [
        (one_cycle(72), 1, None, "to step it for each batch, write total_steps=36"),
        (one_cycle(36), 4, None, "write total_steps=9"),
        (one_cycle(36), 1, None, ""),
        (one_cycle(36), 1, 1, ""),
        (one_cycle(9), 4, None, ""),
        (cosine(3), 12, None, ""),
    ],
)
def test_an_own_loop_may_step_less_often_or_stop_early(make, every, last_epoch, advice, caplog):
    model = build()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with nnlo.init(verbose=False) as run:
        _, _, loader, scheduler = run.prepare(model, optimizer, DataLoader(DATA, 2), make(optimizer))
        for epoch in run.epochs(3):
            for number, (x, _) in enumerate(loader, 1):
                run.backward(model(x).square().mean())
                if number % every == 0:
                    optimizer.step()
                    optimizer.zero_grad()
                    scheduler.step()
            if epoch == last_epoch:
                break
    assert read_advice(caplog) == advice


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"mode": "downpour"}, {"mode": "local"}], ids=str)
def test_a_keras_schedule_goes_by_the_steps_of_its_optimizer(options, caplog):
    keras = pytest.importorskip("keras")
    model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(2, activation="softmax")])
    schedule = keras.optimizers.schedules.CosineDecay(0.0, 99, warmup_target=0.1, warmup_steps=2)
    model.compile(keras.optimizers.SGD(schedule), "sparse_categorical_crossentropy")
    nnlo.fit(model, DATA, epochs=3, batch=2, comm=VirtualWorld(3), verbose=False, **options)
    assert read_advice(caplog) == f"write decay_steps={int(model.optimizer.iterations) - 2}"
