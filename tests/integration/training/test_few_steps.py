"""A run that takes fewer steps than one process says so if its loss still falls, and its advice helps."""

from __future__ import annotations

import logging

import pytest
import torch
from torch import nn

import nnlo
from nnlo import Algo
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import Preempted
from nnlo.training.callbacks import Callback
from tests.support.callbacks import Told
from tests.support.jobs import Batches, cut, on_one_host, train_here

BATCH = 64
BATCHES = 24
ADAM = {"optimizer": "adam", "lr": 0.002}
SGD = {"optimizer": "sgd", "lr": 0.002, "momentum": 0.9}
EASGD = {"mode": "easgd", "elastic_lr": 0.02}
GEM = {"mode": "gem", "gem_lr": 0.002}
FALLING = "the training loss was still falling"


def make_clusters():
    generator = torch.Generator().manual_seed(0)
    labels = torch.arange(BATCH * BATCHES) % 4
    return torch.randn(len(labels), 8, generator=generator) + 2 * torch.eye(4, 8)[labels], labels


DATA = make_clusters()


def build():
    torch.manual_seed(0)
    return nn.Linear(8, 4)


def fit(workers, model=None, **options):
    defaults = {"comm": VirtualWorld(1 + workers), "batch": BATCH, "epochs": 4, "verbose": False}
    return nnlo.fit(model or build(), DATA, **defaults | options)


def find_warnings(history):
    return [text for text in history.get("warnings", []) if FALLING in text]


def measure_loss(workers, **options):
    model = build()
    fit(workers, model, **options)
    return nn.functional.cross_entropy(model(DATA[0]), DATA[1]).item()


def test_the_warning_has_both_counts_and_keywords():
    assert fit(4, **ADAM)["warnings"] == [
        "the training loss was still falling at the end: with 4 workers the run took 24 steps, where one process "
        "takes 96: train again with scale='auto', or with epochs=16"
    ]


@pytest.mark.parametrize(
    ("workers", "recipe", "advice", "change"),
    [
        (4, ADAM, "scale='auto'", {"scale": "auto"}),
        (3, SGD, "scale='auto'", {"scale": "auto"}),
        (2, ADAM, "synchronous=False", {"synchronous": False}),
        (2, SGD, "2 times the learning rate", {"lr": 0.004}),
        (4, EASGD, "4 times the learning rate", {"elastic_lr": 0.08}),
        (6, GEM, "6 times the learning rate", {"gem_lr": 0.012}),
    ],
)
def test_either_advice_closes_most_of_the_gap(workers, recipe, advice, change):
    (warning,) = find_warnings(fit(workers, **recipe))
    assert f"took {96 // workers} steps, where one process takes 96" in warning
    assert warning.endswith(f"train again with {advice}, or with epochs={4 * workers}")
    alone = measure_loss(1, **recipe)
    gap = measure_loss(workers, **recipe) - alone
    assert gap > 0
    assert measure_loss(workers, **recipe | change) - alone < gap / 2
    assert measure_loss(workers, epochs=4 * workers, **recipe) - alone < gap / 2


@pytest.mark.parametrize(
    ("options", "ending"),
    [
        ({"optimizer": "sgd", "lr": 0.08}, "train again with epochs=16"),
        ({"optimizer": "sgd", "lr": 0.04}, "train again with 2 times the learning rate, or with epochs=16"),
        ({"optimizer": "adam", "lr": 0.02, "schedule": "cosine", "epochs": 2}, "train again with epochs=8"),
        ({"mode": "gem", "gem_adaptive": True, "gem_lr": 0.002}, "train again with epochs=16"),
    ],
)
def test_a_high_rate_is_not_raised_beyond_a_limit(options, ending):
    (warning,) = find_warnings(fit(4, **options))
    assert warning.endswith(ending)


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"epochs": 1, "batch": 16, "lr": 0.01}, "took 24 steps, where one process takes 96"),
        ({"epochs": None, "rounds": 96}, "or with rounds=384"),
        ({"sync_every": 2, "epochs": 8}, "took 24 steps, where one process takes 96"),
        ({"class_weights": [1, 2, 1, 2]}, "took 24 steps"),
        ({"n_servers": 2, "comm": VirtualWorld(6)}, "with 4 workers the run took 24 steps"),
        ({"comm": on_one_host(5)}, "took 24 steps"),
    ],
)
def test_other_runs_have_their_own_counts(options, words):
    (warning,) = find_warnings(fit(4, **ADAM | options))
    assert words in warning


def test_an_optimizer_object_gets_the_advice_for_its_class():
    model = build()
    (warning,) = find_warnings(fit(2, model, optimizer=torch.optim.AdamW(model.parameters(), 0.002)))
    assert "synchronous=False" in warning


class Stop(Callback):
    def on_epoch_end(self, epoch, logs):
        self.manager.stop_training = epoch == 2


SILENT = {
    "one worker": (1, ADAM),
    "split batches": (4, ADAM | {"split_batches": True}),
    "converged": (4, {"optimizer": "adam", "lr": 0.1, "epochs": 12}),
    "stopped": (4, ADAM | {"callbacks": [Stop()]}),
    "synchronous by choice": (4, ADAM | {"synchronous": True}),
    "allreduce": (4, ADAM | {"mode": "allreduce"}),
    "asynchronous": (4, ADAM | {"mode": "downpour"}),
    "scaled": (4, ADAM | {"scale": "auto"}),
    "scaled on two workers": (2, ADAM | {"scale": "auto"}),
    "unscaled by choice": (4, EASGD | {"scale": "off"}),
    "synchronous EASGD": (4, EASGD | {"synchronous": True}),
    "no rate of the user's": (2, {"mode": "easgd"}),
    "one batch an epoch": (4, ADAM | {"batch": BATCH * BATCHES, "epochs": 20}),
}


@pytest.mark.parametrize("case", SILENT)
def test_no_warning(case):
    workers, options = SILENT[case]
    assert not find_warnings(fit(workers, **options))


@pytest.mark.parametrize("recipe", [ADAM, EASGD])
def test_a_preempted_run_warns_only_when_it_has_been_resumed(recipe, tmp_path, caplog):
    options = {"checkpoint": tmp_path, "restore": "auto", **recipe}
    with pytest.raises(Preempted):
        fit(4, callbacks=[Told(84 * BATCH)], **options)
    assert FALLING not in caplog.text
    (warning,) = find_warnings(fit(4, **options))
    assert "took 24 steps, where one process takes 96" in warning


def test_a_run_that_goes_on_until_it_converges_has_no_warning(tmp_path):
    options = {"checkpoint": tmp_path, "restore": "auto", "optimizer": "adam", "lr": 0.05}
    assert find_warnings(fit(4, epochs=2, **options))
    assert not find_warnings(fit(4, epochs=24, **options))


def test_a_run_without_the_beginning_of_its_curve_is_not_judged(tmp_path):
    options = {"checkpoint": tmp_path, "restore": "auto", **EASGD}
    fit(4, epochs=1, scale="off", **options)
    assert not find_warnings(fit(4, epochs=5, **options))


def test_a_search_warns_once(caplog):
    space = {"optimizer": ["adam", "sgd"], "lr": [0.002, 0.02]}
    with caplog.at_level(logging.WARNING, "nnlo"):
        nnlo.search(build, space, DATA, DATA, hyper_opt="grid", batch=BATCH, epochs=4, comm=VirtualWorld(3))
    assert caplog.text.count(FALLING) == 1


@pytest.mark.parametrize(("scale", "count"), [(None, 1), ("off", 0)])
def test_a_manager_warns_unless_its_algo_has_a_scale(scale, count):
    algo = Algo(None, scale=scale, **EASGD)
    run = train_here(VirtualWorld(5), Batches(cut(*DATA, [BATCH] * BATCHES)), algo, build, epochs=4)
    assert len(find_warnings(run.history)) == count
