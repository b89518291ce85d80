"""Without `scheduler_interval`, a scheduler's class or length says when it is stepped."""

from __future__ import annotations

import logging
from functools import partial

import pytest
import torch
from torch import nn
from torch.optim import lr_scheduler as schedulers
from torch.utils.data import DataLoader, IterableDataset, TensorDataset

import nnlo
from nnlo.checkpoint.fingerprint import SCHEDULER_INTERVALS, fingerprint
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import OptionsError
from nnlo.roles.coordinator.controller import TrainingController

# Each training has 3 epochs of 8 batches.
X = torch.linspace(-1, 1, 160, dtype=torch.float64).view(40, 4).sin()
LOADER = DataLoader(TensorDataset(X, X[:, :1] * X[:, 1:2]), 5)


def cosine(steps):
    return partial(schedulers.CosineAnnealingLR, T_max=steps)


def one_cycle(steps):
    return partial(schedulers.OneCycleLR, max_lr=0.1, total_steps=steps)


def by_function(function):
    return partial(schedulers.LambdaLR, lr_lambda=function)


def after_warm_up(make):
    return lambda optimizer: schedulers.SequentialLR(optimizer, [schedulers.LinearLR(optimizer), make(optimizer)], [5])


def build(make):
    torch.manual_seed(0)
    model = nn.Linear(4, 1).double()
    optimizer = torch.optim.SGD(model.parameters(), 0.1, 0.9)
    return model, optimizer, make(optimizer)


def fit(make, data=LOADER, **options):
    model, optimizer, scheduler = build(make)
    nnlo.fit(
        model, data, loss="mse", optimizer=optimizer, scheduler=scheduler, verbose=False, **{"epochs": 3} | options
    )
    return model.weight


def train_plainly(make, interval, epochs=3, loader=LOADER):
    model, optimizer, scheduler = build(make)
    for _ in range(epochs):
        for x, y in loader:
            optimizer.zero_grad()
            nn.functional.mse_loss(model(x), y).backward()
            optimizer.step()
            if interval == "step":
                scheduler.step()
        if interval == "epoch":
            scheduler.step()
    return model.weight


@pytest.mark.sampled(4)
@pytest.mark.parametrize(
    ("make", "interval"),
    [
        (one_cycle(24), "step"),
        (one_cycle(60), "step"),
        (partial(schedulers.CyclicLR, base_lr=0.01, max_lr=0.1, step_size_up=4), "step"),
        (cosine(24), "step"),
        (after_warm_up(cosine(19)), "step"),
        (
            lambda optimizer: schedulers.ChainedScheduler([schedulers.LinearLR(optimizer), cosine(24)(optimizer)]),
            "step",
        ),
        (by_function(lambda step: min(step / 4, (24 - step) / 20)), "step"),
        (partial(schedulers.CosineAnnealingWarmRestarts, T_0=24), "step"),
        (one_cycle(3), "epoch"),
        (cosine(3), "epoch"),
        (cosine(6), "epoch"),
        (partial(schedulers.StepLR, step_size=24), "epoch"),
        (schedulers.LinearLR, "epoch"),
        (by_function(lambda epoch: min(1, (1 + epoch) / 10)), "epoch"),
        (by_function(lambda epoch: 1 + epoch / 10), "epoch"),
        (by_function(lambda epoch: 0.1**epoch), "epoch"),
        (by_function(lambda epoch: [1, 0.5, 0.2, 0.1][epoch]), "epoch"),
    ],
)
def test_a_scheduler_is_stepped_as_in_its_plain_loop(make, interval):
    torch.testing.assert_close(fit(make), train_plainly(make, interval))


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize("name", ["linear", "cosine", "polynomial", "constant_with_warmup", "inverse_sqrt"])
def test_the_warm_ups_of_transformers_count_steps(name):
    transformers = pytest.importorskip("transformers")
    make = partial(transformers.get_scheduler, name, num_warmup_steps=3, num_training_steps=40)
    torch.testing.assert_close(fit(make, comm=VirtualWorld(4)), train_plainly(make, "step"))


@pytest.mark.sampled(3)
@pytest.mark.parametrize(
    "make",
    [
        cosine(99),
        one_cycle(20),
        by_function(lambda step: min(1, step / 5)),
        partial(schedulers.LinearLR, total_iters=500),
        by_function(lambda step: min(1, (1 + step) / 150)),
        by_function(lambda step: min(max(step, 1) ** -0.5, max(step, 1) * 4000**-1.5)),
        lambda optimizer: schedulers.SequentialLR(
            optimizer, [by_function(lambda step: (1 + step) / 150)(optimizer), schedulers.StepLR(optimizer, 9)], [150]
        ),
        lambda optimizer: [schedulers.LinearLR(optimizer), cosine(24)(optimizer)],
    ],
)
def test_an_unclear_scheduler_needs_an_interval(make):
    with pytest.raises(OptionsError, match=r"3 epochs with 24 steps: .*scheduler_interval='step'"):
        fit(make, comm=VirtualWorld(3))
    assert fit(make, scheduler_interval="epoch").isfinite().all()


@pytest.mark.parametrize(("steps", "unit"), [(3, "epoch"), (24, "update")])
def test_the_log_says_when_a_scheduler_is_stepped(steps, unit, capsys):
    model, optimizer, scheduler = build(cosine(steps))
    nnlo.fit(model, LOADER, loss="mse", optimizer=optimizer, scheduler=scheduler, epochs=3)
    assert capsys.readouterr().err.count(f"CosineAnnealingLR is stepped after each {unit}") == 1


def load(batch, drop_last=False):
    return DataLoader(LOADER.dataset, batch, drop_last=drop_last)


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("loader", "length"),
    [(load(5), 47), (load(5), 49), (load(6), 36), (load(6), 43), (load(6, drop_last=True), 39)],
)
def test_a_script_may_count_its_steps_with_or_without_the_short_batch(loader, length):
    """Six epochs have 48 batches of 5 samples, or 36 whole batches of 6 and 6 short ones."""
    trained = fit(cosine(length), loader, epochs=6, comm=VirtualWorld(3))
    torch.testing.assert_close(trained, train_plainly(cosine(length), "step", 6, loader))


@pytest.mark.parametrize(
    ("loader", "make"),
    [
        (load(5), cosine(50)),
        (load(5), cosine(46)),
        (load(5), cosine(42)),
        (load(6), cosine(45)),
        (load(5), after_warm_up(cosine(45))),
        (load(5), partial(schedulers.PolynomialLR, total_iters=50)),
    ],
)
def test_a_length_that_is_only_near_the_steps_needs_an_interval(loader, make):
    with pytest.raises(OptionsError, match=r"6 epochs with 4\d steps: .*scheduler_interval='step'"):
        fit(make, loader, epochs=6)


def test_a_scheduler_that_is_made_for_steps_needs_no_exact_length():
    torch.testing.assert_close(fit(one_cycle(50), epochs=6), train_plainly(one_cycle(50), "step", 6))


def test_a_stream_without_a_length_counts_its_steps():
    class Stream(IterableDataset):
        def __iter__(self):
            return iter(LOADER.dataset)

    torch.testing.assert_close(fit(cosine(24), DataLoader(Stream(), 5)), train_plainly(cosine(24), "step"))


def test_rounds_are_the_steps_of_the_run():
    torch.testing.assert_close(fit(cosine(24), epochs=None, rounds=24), train_plainly(cosine(24), "step"))


def test_the_length_for_one_process_counts_steps_in_a_named_mode():
    train = partial(fit, cosine(24), mode="allreduce")
    torch.testing.assert_close(train(comm=VirtualWorld(3)), train(comm=VirtualWorld(3), scheduler_interval="step"))


def test_an_extended_run_keeps_its_interval(tmp_path):
    fit(cosine(8), epochs=1, checkpoint=tmp_path)
    extended = fit(cosine(8), epochs=8, checkpoint=tmp_path, restore="auto")
    torch.testing.assert_close(extended, train_plainly(cosine(8), "step", 8))


def test_an_extended_run_keeps_its_interval_with_a_length_that_says_nothing(tmp_path):
    fit(cosine(24), checkpoint=tmp_path)
    extended = fit(cosine(12), epochs=4, checkpoint=tmp_path / "on", restore=tmp_path)
    asked = fit(cosine(12), epochs=4, checkpoint=tmp_path / "asked", restore=tmp_path, scheduler_interval="step")
    assert extended.equal(asked)


@pytest.mark.parametrize(("first", "second", "interval"), [(3, 32, "epoch"), (24, 4, "step")])
def test_a_new_length_in_the_other_unit_needs_an_interval(first, second, interval, tmp_path):
    fit(cosine(first), checkpoint=tmp_path)
    with pytest.raises(OptionsError, match=f"stepped CosineAnnealingLR by {interval}, .*scheduler_interval='step'"):
        fit(cosine(second), epochs=4, checkpoint=tmp_path, restore="auto")


@pytest.mark.sampled(2)
@pytest.mark.parametrize("has_schedule", [True, False], ids=["0.14.0", "0.6.0"])
@pytest.mark.parametrize("interval", ["epoch", "step"])
def test_a_run_that_has_stored_no_interval_keeps_the_one_that_it_had(interval, has_schedule, tmp_path, monkeypatch):
    save = TrainingController.state_dict

    def without_schedule(controller):
        return {key: value for key, value in save(controller).items() if has_schedule or key != "schedule"}

    def without_intervals(*arguments, **keywords):
        stored = fingerprint(*arguments, **keywords)
        del stored[SCHEDULER_INTERVALS]
        return stored

    with monkeypatch.context() as patch:
        patch.setattr("nnlo.checkpoint.checkpointer.fingerprint", without_intervals)
        patch.setattr(TrainingController, "state_dict", without_schedule)
        fit(cosine(24), epochs=1, checkpoint=tmp_path, scheduler_interval=interval)
    resumed = fit(cosine(24), checkpoint=tmp_path, restore="auto")
    torch.testing.assert_close(resumed, train_plainly(cosine(24), interval))


def error(output, labels):
    return (output - labels).square().mean()


def score(output, labels):
    return -error(output, labels)


def fit_with_plateau(directions):
    """Follows the metrics `error` and `score`, in the order and with the `higher_is_better` of `directions`."""
    metrics = {function.__name__: partial(function) for function in directions}
    for metric, direction in zip(metrics.values(), directions.values(), strict=True):
        metric.higher_is_better = direction
    plateau = partial(schedulers.ReduceLROnPlateau, mode="max", patience=0)
    return fit(plateau, val_data=LOADER.dataset[:8], metrics=metrics)


@pytest.mark.parametrize("directions", [{error: None, score: None}, {error: None, score: True}])
def test_a_plateau_scheduler_does_not_pick_a_metric_of_unknown_direction_among_several(directions):
    with pytest.raises(OptionsError, match=r"is less of error better, or more\? set that metric's higher_is_better"):
        fit_with_plateau(directions)


@pytest.mark.parametrize("directions", [{error: False, score: None}, {score: True, error: None}, {score: None}])
def test_a_plateau_scheduler_follows_the_score_if_there_is_no_doubt(directions, caplog):
    with caplog.at_level(logging.INFO, "nnlo"):
        fit_with_plateau(directions)
    assert "ReduceLROnPlateau follows val_score" in caplog.messages
