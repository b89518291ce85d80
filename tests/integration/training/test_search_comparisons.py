"""A search ranks its trials by a number that means the same in all, and tries the whole of a grid."""

from __future__ import annotations

import functools
from pathlib import Path
from unittest.mock import patch

import pytest
from torch import nn
from torch.nn.functional import cross_entropy

import nnlo
from nnlo.drivers import OptimizationDriver
from nnlo.errors import OptionsError, TrainingError
from nnlo.optimize import config, optimize
from tests.support.experiments import drive
from tests.support.search_calls import TRAIN, VAL, build, column

search = functools.partial(nnlo.search, train_data=TRAIN, val_data=VAL, hyper_opt="grid", epochs=1, verbose=False)
SMOOTHING = {"label_smoothing": [0.0, 0.3]}
SMOOTHED = {"loss": nn.CrossEntropyLoss()}
SCALES = {"scale": [0.5, 1.0]}
WEIGHTS = {"class_weights": [None, [1, 9]]}
MODEL_FILE = """
import torch
from tests.support.search_calls import TRAIN, VAL, build

get_model = lambda: build()
get_datasets = lambda: (TRAIN, VAL)
training_step = lambda model, batch, scale: scale * torch.nn.functional.cross_entropy(model(batch[0]), batch[1])
get_model.parameter_range = {"scale": (0.1, 1.0)}
"""


def scaled_step(model, batch, scale):
    return scale * plain_step(model, batch)


def plain_step(model, batch):
    return cross_entropy(model(batch[0]), batch[1])


@pytest.mark.parametrize(
    ("space", "options"),
    [
        (SMOOTHING, SMOOTHED),
        (SMOOTHING, SMOOTHED | {"objectives": ["parameters", "val_loss"]}),
        (SMOOTHING, SMOOTHED | {"figure_of_merit": "loss", "pruner": "median", "epochs": 9, "hyper_opt": "genetic"}),
        ({"width": [4, 8], "label_smoothing": {"choices": [0.3], "when": {"width": 4}}}, SMOOTHED),
        ({"loss": ["categorical_crossentropy", nn.MultiMarginLoss()]}, {}),
        ({"ignore_label": [0, 1]}, {}),
        ({"step": [plain_step, None]}, {}),
        (SCALES, {"step": scaled_step}),
        (SCALES, {"step": plain_step, "validation_step": scaled_step}),
        (SCALES, {"step": scaled_step, "validation_step": plain_step, "figure_of_merit": "loss"}),
        (WEIGHTS, {}),
        (WEIGHTS, {"figure_of_merit": "val_acc"}),
    ],
)
def test_an_objective_that_searched_values_change_is_refused_before_the_work(space, options):
    with (
        patch.object(nnlo.MPIManager, "train") as train,
        pytest.raises(OptionsError, match=r"the searched .* a metric"),
    ):
        search(build, space, **options)
    train.assert_not_called()


@pytest.mark.parametrize(
    ("space", "options"),
    [
        (SMOOTHING, SMOOTHED | {"figure_of_merit": "val_acc", "metrics": ["acc"]}),
        ({"label_smoothing": 0.3, "lr": [0.1, 0.2]}, SMOOTHED),
        (SCALES, {"step": scaled_step, "validation_step": plain_step}),
        (SMOOTHING, SMOOTHED | {"validation_step": plain_step}),
        ({"step": [plain_step, functools.partial(scaled_step, scale=2)]}, {"validation_step": plain_step}),
    ],
)
def test_an_objective_that_they_leave_alone_ranks_the_trials(space, options):
    assert column(search(build, space, **options), "status") == ["done", "done"]


def test_the_driver_refuses_too(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    Path("scaled.py").write_text(MODEL_FILE)
    code, _, err = drive(OptimizationDriver, capsys, "--model", "scaled.py")
    assert code == 2 and "the searched scale changes the loss" in err and "--figure-of-merit" in err


def test_a_stored_search_that_ranks_by_such_a_loss_is_refused(tmp_path):
    options = SMOOTHED | {"checkpoint": tmp_path, "opt_restore": True}
    with patch.object(config, "check_objectives"):
        search(build, SMOOTHING, trials=1, **options)
    with pytest.raises(OptionsError, match="cannot compare the trials"):
        search(build, SMOOTHING, **options)


class Network(nnlo.ModelBuilder):
    def build_model(self):
        return build()


def build_manager(comm, parameters, **options):
    loss = nn.CrossEntropyLoss(label_smoothing=parameters.get("label_smoothing", 0.1))
    algo = nnlo.Algo("sgd", lr=parameters.get("lr", 0.1), loss=loss, metrics=["acc"])
    return nnlo.MPIManager(comm, TRAIN, algo, Network(comm), 1, None, None, val_data=VAL, output=None, **options)


def test_managers_with_different_losses_end_a_search_that_ranks_by_the_loss():
    with pytest.raises(TrainingError, match=r"label_smoothing=0.0, and another .*=0.3.* name a metric"):
        optimize(None, build_manager, SMOOTHING, searcher="grid")
    assert len(optimize(None, build_manager, SMOOTHING, searcher="grid", figure="val_acc").trials) == 2
    assert len(optimize(None, build_manager, {"lr": (0.1, 0.2)}, searcher="grid", points=11).trials) == 11


@pytest.mark.slow
def test_the_loss_that_a_keras_model_is_compiled_with_counts():
    keras = pytest.importorskip("keras")

    def compile_model(width=4, ignore_class=None):
        model = keras.Sequential([keras.Input((8,)), keras.layers.Dense(width), keras.layers.Dense(2)])
        model.compile("sgd", keras.losses.SparseCategoricalCrossentropy(True, ignore_class))
        return model

    with pytest.raises(OptionsError, match=r"compiled with .*ignore_class=0.*ignore_class=1.* a metric"):
        search(compile_model, {"ignore_class": [0, 1]})
    for space in ({"width": [2, 4]}, WEIGHTS):
        assert column(search(compile_model, space), "status") == ["done", "done"]


def distance(trial):
    return (trial.params["x"] - 1) ** 2 + trial.params["y"]


search_grid = functools.partial(nnlo.search, distance, {"x": (0.0, 1.0), "y": (0.0, 1.0)}, verbose=False)


def test_a_grid_is_tried_whole_unless_trials_are_given(tmp_path):
    options = {"hyper_opt": "grid", "checkpoint": tmp_path, "opt_restore": True}
    assert len(search_grid(trials=10, **options).trials) == 10
    result = search_grid(**options)
    assert len({(trial["x"], trial["y"]) for trial in result.trials}) == len(result.trials) == 25
    assert result.best_params == {"x": 1.0, "y": 0.0}
    assert len(search_grid(hyper_opt="random").trials) == 10


@pytest.mark.slow
def test_so_is_the_grid_of_optunas_sampler():
    optuna = pytest.importorskip("optuna")
    sampler = optuna.samplers.GridSampler({"x": [0.0, 0.25, 0.5, 1.0], "y": [0.0, 0.5, 1.0]})
    assert len(search_grid(optuna_sampler=sampler).trials) == 12
