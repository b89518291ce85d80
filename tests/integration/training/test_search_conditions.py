"""What a trial gets for a conditional parameter that it does not use, and for a name that `**kwargs` takes."""

from __future__ import annotations

import functools

import pytest
import torch

import nnlo
from nnlo.drivers import OptimizationDriver
from tests.support.search_calls import TRAIN, VAL, build, column

search = functools.partial(nnlo.search, hyper_opt="grid", verbose=False, epochs=1)

MODEL_FILE = """
import torch

def get_model(decays):
    return torch.nn.Linear(2, 2)

def get_datasets():
    data = torch.utils.data.TensorDataset(torch.eye(2), torch.arange(2))
    return data, data

def get_scheduler(optimizer):
    with open("decays.txt", "a") as file:
        print(optimizer.param_groups[0]["weight_decay"], file=file)
    return torch.optim.lr_scheduler.StepLR(optimizer, 1)
"""
GET_OPTIMIZER = """
def get_optimizer(model, weight_decay):
    return torch.optim.SGD(model.parameters(), 0.1, weight_decay=weight_decay)
"""


@pytest.fixture(autouse=True)
def empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("nnlo.optimize.files.draw", lambda *_: [])  # plots take seconds


def make_space(name, value):
    return {"decays": [False, True], name: {"choices": [value], "when": {"decays": True}}}


def make_sgd(model, weight_decay):
    return torch.optim.SGD(model.parameters(), 0.1, weight_decay=weight_decay)


@pytest.mark.parametrize(
    ("name", "setting", "optimizer"),
    [
        ("weight_decay", "weight_decay", "sgd"),
        ("weight_decay", "weight_decay", make_sgd),
        ("learning_rate", "lr", "sgd"),
        ("dampening", "dampening", "sgd"),
    ],
)
def test_a_keyword_is_the_value_where_the_condition_is_not_met(name, setting, optimizer):
    seen = []

    class Note(nnlo.Callback):
        def on_train_begin(self, logs):
            seen.append(self.manager.optimizer.param_groups[0][setting])

    options = {"optimizer": optimizer, "callbacks": [Note()], name: 0.25}
    search(lambda decays: build(), make_space(name, 0.5), TRAIN, VAL, **options)
    assert sorted(seen) == [0.25, 0.5]


@pytest.mark.parametrize("name", ["width", "momentum"])
def test_the_keyword_goes_to_build_if_the_searched_value_does(name):
    def named(decays, momentum):
        return build(momentum)

    function = named if name == "momentum" else lambda **params: build(params["width"])
    found = search(function, make_space(name, 4), TRAIN, VAL, **{name: 6})
    expected = search(build, {"width": [6, 4]}, TRAIN, VAL)
    assert sorted(column(found, "value")) == sorted(column(expected, "value"))


@pytest.mark.parametrize("has_function", [False, True])
def test_a_flag_is_the_value_where_the_condition_is_not_met(tmp_path, has_function):
    (tmp_path / "net.py").write_text(MODEL_FILE + GET_OPTIMIZER * has_function)
    (tmp_path / "space.yaml").write_text("decays: [false, true]\nweight_decay: {choices: [0.5], when: {decays: true}}")
    flags = "--model net.py --search-space space.yaml --hyper-opt grid --epochs 1 --weight-decay 0.25"
    OptimizationDriver.search(flags.split())
    assert set((tmp_path / "decays.txt").read_text().split()) == {"0.25", "0.5"}


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("function", "space", "options"),
    [
        (lambda **params: build(), {}, {"optimizer": "adam"}),
        (lambda **params: build(), {"optimizer": ["sgd", torch.optim.AdamW]}, {}),
        (lambda **params: build(), {}, {"optimizer": "sgd"}),
        (lambda **params: build(), {"optimizer_params.betas": [(0.5, 0.9)]}, {"optimizer": "adam"}),
        (lambda betas, **params: build(), {}, {"optimizer": "adam"}),
    ],
)
def test_a_setting_that_build_takes_does_not_reach_the_optimizer(function, space, options):
    found = search(function, {"betas": [(0.1, 0.2)], **space}, TRAIN, VAL, **options)
    expected = search(build, {"width": [32], **space}, TRAIN, VAL, **options)
    assert column(found, "value") == column(expected, "value")
