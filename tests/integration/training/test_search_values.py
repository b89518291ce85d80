"""Searched values take effect, and trials leave nothing behind."""

from __future__ import annotations

import copy
import functools
import queue
import weakref

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.optim.lr_scheduler import OneCycleLR, StepLR

import nnlo
from nnlo.logs import LOG
from nnlo.optimize.config import SearchConfig
from nnlo.optimize.python.config import search_options
from nnlo.runtime import watchdog
from nnlo.training.seeds import seed_construction
from tests.support.manual_clock import replace_clock
from tests.support.search_calls import TRAIN, VAL, build, check_best_model, column

MODEL_FILE = """
import torch
from tests.support.search_calls import TRAIN, VAL, build

get_model = lambda: build()
get_datasets = lambda: (TRAIN, VAL)
get_optimizer = lambda model, rate: torch.optim.SGD(model.parameters(), rate)
get_scheduler = lambda optimizer, gamma=1.0: torch.optim.lr_scheduler.StepLR(optimizer, 1, gamma)
get_model.parameter_range = {"rate": (0.1, 1.0), "gamma": (0.1, 1.0)}
"""
COMMON = {"train_data": TRAIN, "val_data": VAL, "epochs": 2, "batch": 30, "verbose": False}
search = functools.partial(nnlo.search, hyper_opt="grid", **COMMON)
BY_ACCURACY = {"figure_of_merit": "val_acc", "metrics": ["acc"]}


@pytest.fixture
def warnings(monkeypatch):
    texts = []
    monkeypatch.setattr(LOG, "warning", lambda text, *values, **_: texts.append(text % values))
    return texts


def make_sgd(model, learning_rate):
    optimizer = torch.optim.SGD(model.parameters(), learning_rate / 2)
    return [optimizer], [StepLR(optimizer, 1)]


def scaled_step(model, batch, scale):
    output = model(batch[0])
    return {"loss": scale * cross_entropy(output, batch[1]), "output": output, "labels": batch[1]}


class ScaledLoss(nn.Module):
    def __init__(self, alpha):
        super().__init__()
        self.factor = 1 - alpha

    def forward(self, output, labels):
        return self.factor * cross_entropy(output, labels)


@pytest.mark.parametrize(
    ("option", "given", "name", "fixed"),
    [
        ("optimizer", make_sgd, "learning_rate", lambda model: make_sgd(model, 0.3)),
        ("scheduler", functools.partial(StepLR, step_size=1), "gamma", lambda one: StepLR(one, 1, 0.3)),
        ("loss", nn.CrossEntropyLoss(), "label_smoothing", nn.CrossEntropyLoss(label_smoothing=0.3)),
        ("loss", cross_entropy, "label_smoothing", nn.CrossEntropyLoss(label_smoothing=0.3)),
        ("loss", ScaledLoss, "alpha", ScaledLoss(0.3)),
        ("step", scaled_step, "scale", lambda model, batch: scaled_step(model, batch, 0.3)),
    ],
)
def test_a_name_goes_to_the_function_that_takes_it(option, given, name, fixed, warnings):
    result = search(build, {name: [0.3, 0.6]}, **{option: given}, **BY_ACCURACY)
    assert warnings == []
    seed_construction(0)
    expected = nnlo.fit(build(), **COMMON, **{option: fixed})["epochs"][-1]["val_loss"]
    values = {trial[name]: trial["val_loss"] for trial in result.trials}
    assert values[0.3] == expected != values[0.6]


def test_the_functions_of_a_model_file_take_searched_names(tmp_path):
    (tmp_path / "decayed.py").write_text(MODEL_FILE)
    config = SearchConfig(search_options(), {"model": str(tmp_path / "decayed.py"), "epochs": 2}, None)
    config.load_space()
    history = config.build_manager(None, {"rate": 0.5, "gamma": 0.25}).train()
    assert [epoch["lr"] for epoch in history["epochs"]] == [0.5, 0.125]


def test_only_the_searched_functions_that_take_a_name_use_it():
    def decay(optimizer, gamma):
        return StepLR(optimizer, 1, gamma)

    result = search(build, {"scheduler": [decay, None], "gamma": [0.2, 0.5]})
    assert sorted(column(result, "gamma"), key=str) == [0.2, 0.5, None]
    assert len(set(column(result, "value")) - {None}) == 3


def cycle(optimizer):
    return OneCycleLR(optimizer, 0.1, total_steps=4)


BY_STEP = {"optimizer": "momentum", "scheduler_interval": "step"}


@pytest.mark.parametrize(
    ("scheduler", "is_overwritten"),
    [
        (cycle, True),
        (lambda one, lr: OneCycleLR(one, lr, total_steps=4), False),
        (lambda one: OneCycleLR(one, one.defaults["lr"], total_steps=4), False),
    ],
)
def test_a_searched_rate_reaches_a_scheduler_that_takes_it(scheduler, is_overwritten):
    first, second = column(search(build, {"lr": [0.1, 0.2]}, scheduler=scheduler, **BY_STEP), "value")
    assert (first == second) == is_overwritten


@pytest.mark.parametrize("wrap", [nn.Sequential, lambda model: model])
def test_a_shared_backbone_is_left_as_it_was_given(wrap):
    backbone = nn.Sequential(nn.Linear(8, 4), nn.BatchNorm1d(4), nn.Linear(4, 9))
    given = copy.deepcopy(backbone.state_dict())

    def adapt(freezes):
        if freezes:
            backbone.requires_grad_(False)
        backbone[2] = nn.Linear(4, 2)
        return wrap(backbone)

    first = search(adapt, {"freezes": [True, False]})
    second = search(adapt, {"freezes": [False, True]})
    torch.testing.assert_close(backbone.state_dict(), given, rtol=0, atol=0)
    assert backbone.training and all(one.requires_grad and one.grad is None for one in backbone.parameters())
    assert len(set(column(first, "value")) & set(column(second, "value"))) == 2
    check_best_model(first)


def test_pretrained_values_are_not_trained_through_a_parameter_that_shares_their_memory():
    pretrained = torch.ones(2, 8)

    def build_pretrained():
        model = nn.Linear(8, 2)
        model.weight = nn.Parameter(pretrained)
        return model

    check_best_model(search(build_pretrained, {"lr": [0.1, 0.2]}))
    assert torch.equal(pretrained, torch.ones(2, 8))


@pytest.mark.parametrize("options", [{}, {"n_fold": 2, "val_data": None}])
def test_no_trial_finds_an_earlier_model_in_memory(options):
    alive = weakref.WeakSet()
    counts = []

    def build_counted():
        counts.append(len(alive))
        model = build()
        model.itself = [model]
        alive.add(model)
        return model

    result = search(build_counted, {"lr": [0.1, 0.2, 0.3]}, callbacks=[nnlo.Callback()], **options)
    assert set(counts) == {0} and list(alive) == [result.best_model]


@pytest.mark.slow
@pytest.mark.parametrize("place", ["forward", "build"])
def test_a_trial_that_waits_from_the_start_fails_alone(place, monkeypatch):
    def hang(*_):
        clock.advance(1001)
        queue.Queue().get()

    def build_waiting(waits):
        if waits == "build":
            hang()
        model = build()
        if waits == "forward":
            model.register_forward_hook(hang)
        return model

    monkeypatch.setattr(watchdog, "MIN_SECONDS", 0.4)  # for frequent checks
    monkeypatch.setattr(watchdog, "_count_bytes_read", lambda: 0)  # earlier reads would count as progress
    monkeypatch.setattr(watchdog, "set_alarm", lambda seconds: None)
    with replace_clock(watchdog) as clock:
        result = search(build_waiting, {"waits": [place, None]}, trial_timeout=1000, epochs=1)
    assert result.best_params == {"waits": None}
    assert sum("it hangs" in str(reason) for reason in column(result, "reason")) == 1


def compile_keras(keras, *layers):
    head = keras.layers.Dense(1, "sigmoid")
    model = keras.Sequential([keras.Input((8,)), *layers, head])
    model.compile("rmsprop", "binary_crossentropy", metrics=[keras.metrics.AUC()])
    return model


@pytest.mark.slow
@pytest.mark.parametrize("optimizer", [None, "sgd", "SGD"])
def test_the_best_keras_model_has_the_searched_optimizer_and_the_same_metric(optimizer):
    keras = pytest.importorskip("keras")
    keras.metrics.AUC()  # the next one would be auc_1
    space = {"lr": [0.25], "momentum": [0.5]}
    if optimizer:
        space["optimizer"] = [keras.optimizers.SGD if optimizer == "SGD" else optimizer]
    result = search(lambda: compile_keras(keras), space, figure_of_merit="val_auc,max")
    best = result.best_model.optimizer
    assert isinstance(best, keras.optimizers.SGD if optimizer else keras.optimizers.RMSprop)
    assert (float(best.learning_rate), best.momentum) == (0.25, 0.5)
    assert result.best_model.evaluate(*VAL, verbose=0, return_dict=True)["auc"] == pytest.approx(result.best_value)


@pytest.mark.slow
def test_shared_keras_layers_are_left_as_they_were_given(warnings):
    keras = pytest.importorskip("keras")
    backbone = keras.Sequential([keras.Input((8,)), keras.layers.Dense(4), keras.layers.BatchNormalization()])
    given = backbone.get_weights()
    result = search(lambda unused: compile_keras(keras, backbone), {"unused": [1, 2]})
    torch.testing.assert_close(backbone.get_weights(), given, rtol=0, atol=0)
    assert len(set(column(result, "value"))) == 1 and not warnings
    assert result.best_model.evaluate(*VAL, verbose=0)[0] == pytest.approx(result.best_value, rel=1e-5)


@pytest.mark.parametrize("loss", [nn.CrossEntropyLoss(), nn.functional.cross_entropy])
def test_a_name_of_the_model_does_not_reach_a_loss_of_torch(loss):
    def make(reduction):
        return nn.Sequential(nn.Linear(8, 8 // reduction), nn.Linear(8 // reduction, 2))

    x, y = torch.randn(20, 8), torch.arange(20) % 2
    result = nnlo.search(make, {"reduction": [2]}, (x, y), (x, y), loss=loss, epochs=1, verbose=False)
    assert result.best_value == pytest.approx(loss(result.best_model(x), y).item())
