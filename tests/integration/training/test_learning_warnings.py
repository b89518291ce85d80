"""Settings that train badly get a warning before training, and runs that do not learn get one during it."""

from functools import partial

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import nnlo
from nnlo.comm.virtual import VirtualWorld
from nnlo.training.loss_trend import LossTrend
from tests.support.recipes import MOMENTUM, cnn, digits, fit_digits

DILOCO = {"mode": "local", "optimizer": "adamw", "outer_lr": 0.7, "outer_momentum": 0.9, "nesterov_outer": True}


def said(caplog, words):
    return [message for message in caplog.messages if words in message]


def fit_briefly(workers, **options):
    data = torch.randn(16, 2), torch.arange(16) % 2
    options = {"batch": 2, "epochs": 1, "mode": "downpour", **options}
    nnlo.fit(nn.Linear(2, 2), data, comm=VirtualWorld(1 + workers), verbose=False, **options)


@pytest.mark.parametrize(
    ("workers", "options", "cure"),
    [
        (2, MOMENTUM, "give `synchronous`"),
        (4, {"optimizer": lambda model: torch.optim.SGD(model.parameters(), 0.1, 0.9)}, "give `synchronous`"),
        (4, {**MOMENTUM, "pipeline": True}, "give `synchronous` in place of `pipeline`"),
        (7, {"optimizer": "adamw", "lr": 0.01}, "give `synchronous`"),
        (8, {"optimizer": "adam", "lr": 0.001}, "give `synchronous`"),
        (1, MOMENTUM, None),
        (4, {**MOMENTUM, "synchronous": True}, None),
        (4, {**MOMENTUM, "mode": None}, None),
        (4, {**MOMENTUM, "staleness": "inverse-plus-one"}, None),
        (7, {"optimizer": "sgd", "lr": 0.1}, None),
        (7, {"optimizer": "adam", "lr": 0.002}, None),
    ],
)
def test_stale_gradients_with_momentum_get_one_line(workers, options, cure, caplog):
    fit_briefly(workers, **options)
    assert [line.rpartition(": ")[2] for line in said(caplog, "staleness")] == ([cure] if cure else [])


@pytest.mark.parametrize(("workers", "lines"), [(2, 0), (4, 1)])
def test_a_resumed_run_is_told_again_only_if_it_has_grown(workers, lines, tmp_path, caplog):
    fit_briefly(2, checkpoint=tmp_path, **MOMENTUM)
    caplog.clear()
    fit_briefly(workers, restore=tmp_path, epochs=2, **MOMENTUM)
    assert len(said(caplog, "start a new run")) == len(said(caplog, "staleness")) == lines


@pytest.mark.parametrize(
    ("options", "lines"),
    [
        ({**DILOCO, "compress": "topk:ratio=0.3"}, 1),
        ({**DILOCO, "compress": "sign"}, 1),
        ({**DILOCO, "compress": "bins:bits=1"}, 1),
        ({**DILOCO, "compress": "bins:bits=4"}, 0),
        ({"mode": "local", "compress": "topk:ratio=0.3"}, 0),
        ({**DILOCO, "compress": "topk:ratio=0.3", "outer_momentum": 0.6}, 0),
    ],
)
def test_diloco_with_a_coarse_codec_gets_one_line(options, lines, caplog):
    fit_briefly(2, **options)
    assert len(said(caplog, "trains badly")) == lines


@pytest.mark.parametrize(
    ("workers", "options"),
    [
        (4, {"mode": "downpour"}),
        (1, {"lr": 1.0}),
        (1, {"lr": 1e-7}),
        (2, {"mode": "allreduce", "lr": 1.0, "epochs": 1}),
        (3, {"mode": "dsgd", "lr": 1e-7, "epochs": None, "rounds": 25}),
    ],
)
def test_a_classifier_that_ends_at_chance_is_told_once(workers, options, caplog):
    history = fit_digits(cnn(), VirtualWorld(1 + workers), **{**MOMENTUM, **options})
    assert history["epochs"][-1]["val_acc"] < 0.25
    assert len(said(caplog, "seem to learn")) == 1


def test_the_bad_trials_of_a_search_get_no_warning(caplog):
    result = nnlo.search(
        cnn, {"lr": (1e-8, 1e-7)}, digits(), trials=1, train_split=0.8, batch=32, epochs=2, verbose=False
    )
    assert result.best_value > 2.2
    assert not said(caplog, "seem to learn")


def test_a_fine_tuning_whose_loss_stays_low_gets_no_warning(caplog):
    model = cnn()
    fit_digits(model, None, **MOMENTUM, epochs=2)
    tuned = cnn()
    tuned.load_state_dict(model.state_dict())
    history = fit_digits(tuned, None, lr=1e-7, epochs=2)
    assert history["epochs"][1]["loss"] == pytest.approx(history["epochs"][0]["loss"], rel=0.01)
    assert not caplog.messages


@pytest.mark.parametrize(("lr", "lines"), [(1.0, 1), (0.02, 0)])
def test_an_own_loop_is_judged_too(lr, lines, caplog):
    model = cnn()
    optimizer = torch.optim.SGD(model.parameters(), lr, momentum=0.9)
    with nnlo.init(verbose=False) as run:
        model, optimizer, loader = run.prepare(model, optimizer, DataLoader(TensorDataset(*digits()), 32))
        for _ in run.epochs(3):
            for x, y in loader:
                optimizer.zero_grad()
                run.backward(nn.functional.cross_entropy(model(x), y))
                optimizer.step()
    assert len(said(caplog, "seem to learn")) == lines


def judge(course, noise, seed):
    """The verdict on 5 epochs of a loss that passes through the points of `course`, with this relative noise."""
    means = np.interp(np.linspace(0, len(course) - 1, 250), range(len(course)), course)
    trend = LossTrend()
    for loss in means * np.random.default_rng(seed).gamma(noise**-2, noise**2, 250):
        trend.add(loss)
    return trend.describe_failure(means.reshape(5, 50).mean(axis=1).tolist(), classes=0, is_pretrained=False)


@pytest.mark.parametrize(
    ("course", "noise", "fails"),
    [
        ([1, 0.2, 1, 1], 0.1, True),
        ([1, 100], 0.25, True),
        ([1, 1], 0.25, True),
        ([1, 50, 1, 1], 0.05, True),
        ([1, 0.1, 0.1], 0.25, False),
        ([1, 0.1, 0.3], 0.25, False),
        ([1, 0.98], 0.01, False),
        ([0.01, 0.011, 0.01], 1.0, False),
    ],
)
def test_noise_rarely_changes_the_verdict_on_any_loss(course, noise, fails):
    verdicts = map(partial(judge, course, noise), range(100))
    assert sum(bool(verdict) == fails for verdict in verdicts) >= 95


@pytest.mark.parametrize(
    ("levels", "verdict"),
    [
        ([2.6, 1.7, 10, 150, 170, 3.7], "began at 2.6 and is 3.7 in epoch 6"),
        ([2.6, 1.7, 10, 150, 170, 190], "began at 2.6 and is 190 in epoch 6"),
        ([2.6, 0.5, 0.5, 0.5, 2.5, 2.9], "began at 2.6, fell to 0.5, and is back at 2.9 in epoch 6"),
        ([2.6, 1.7, 10, 150, 170, 0.3], None),
    ],
)
def test_the_loss_in_a_verdict_is_that_of_the_epoch_that_it_names(levels, verdict):
    trend = LossTrend()
    for loss in np.repeat(levels, 7):
        trend.add(loss)
    assert trend.describe_failure(levels, classes=0, is_pretrained=False) == verdict


def test_a_verdict_on_the_end_of_an_epoch_names_the_steps():
    losses = np.repeat([2.0, 0.5, 2.5], 20)
    trend = LossTrend()
    for loss in losses:
        trend.add(loss)
    verdict = trend.describe_failure([losses.mean()], classes=0, is_pretrained=False)
    assert verdict == "began at 2, fell to 0.5, and is back at 2.5 in the last 20 steps of epoch 1"
