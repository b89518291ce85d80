"""The optimizers with which a search trains Keras models, and that its best model has."""

from contextlib import closing
from pathlib import Path

import numpy as np
import pytest

import nnlo
from nnlo.adapter import adapter_of, keras_adapter
from nnlo.optim import OptimizerSpec
from nnlo.optimize.config import SearchConfig
from nnlo.optimize.python.config import search_options
from nnlo.optimize.trial import Status, Trial
from tests.support.loops import warnings_of_nnlo

keras = pytest.importorskip("keras")
pytestmark = pytest.mark.slow

#: The loss is (w - 1) ** 2, so a step of SGD from 0 leads to twice the rate, and one of Adam to the rate.
MODEL_FILE = """
import numpy as np

def get_model(pace=0.5):
    import keras
    model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1, use_bias=False, kernel_initializer="zeros")])
    model.compile(keras.optimizers.SGD(pace), "mse")
    return model

ones = np.ones((4, 1), "float32")
get_datasets = lambda: ((ones, ones), (ones, ones))
"""


def configure(point, defaults=None, **options):
    space = {name: [value] for name, value in point.items()}
    Path("net.py").write_text(f"{MODEL_FILE}get_model.parameter_range = {space}\nget_model.defaults = {defaults}")
    config = SearchConfig(search_options(), {"model": "net.py", "epochs": 1, **options}, None)
    config.load_space()
    return config


def train_weight(config, point):
    manager = config.build_manager(None, point)
    manager.train()
    return adapter_of(manager.model).unwrap().get_weights()[0].item()


@pytest.mark.parametrize(
    ("point", "options", "weight", "flag"),
    [
        ({"pace": 0.1}, {}, 0.2, "--optimizer get_optimizer"),
        ({"lr": 0.2, "momentum": 0.5}, {}, 0.4, "--optimizer get_optimizer"),
        ({"pace": 0.1}, {"momentum": 0.5}, 0.2, "--optimizer get_optimizer"),
        ({"pace": 0.1, "mode": "local"}, {}, 0.2, "--worker-optimizer get_optimizer"),
        ({"pace": 0.1}, {"optimizer": "adam"}, 0.001, "--optimizer adam"),
        ({"pace": 0.1, "optimizer": "adam"}, {}, 0.001, "--optimizer adam"),
        ({"pace": 0.1}, {"defaults": {"optimizer": "adam"}}, 0.001, "--epochs 1 --model-params"),
    ],
)
def test_a_model_file_trains_with_its_compiled_optimizer_unless_one_is_named(point, options, weight, flag):
    config = configure(point, **options)
    assert train_weight(config, point) == pytest.approx(weight)
    assert flag in config.trial_command(Trial(0, point, Status.DONE))


def test_the_rate_of_easgd_stands_for_its_sgd():
    given = configure({"pace": 0.1}, mode="easgd", elastic_lr=0.1).trial_options.build({"pace": 0.1})
    searched = configure({"elastic_lr": 0.1}, mode="easgd").trial_options.build({"elastic_lr": 0.1})
    assert "worker_optimizer" not in given | searched


def test_a_new_search_resumes_with_the_compiled_optimizer():
    point = {"pace": 0.1}
    for restores in (False, True):
        config = configure(point, opt_restore=restores)
        with closing(config.build_plan(config.space, verbose=False).create_search(lambda: 0.0)[0]):
            assert train_weight(config, point) == pytest.approx(0.2)


def build():
    return keras.Sequential([keras.Input((2,)), keras.layers.Dense(2)])


@pytest.mark.sampled(6)
@pytest.mark.parametrize(
    ("name", "settings", "kind", "expected"),
    [
        ("nesterov", {}, "SGD", {"learning_rate": 0.01, "momentum": 0.9, "nesterov": True}),
        ("adam", {"amsgrad": True}, "Adam", {"amsgrad": True, "epsilon": 1e-8}),
        ("adamw", {"weight_decay": 0}, "AdamW", {"weight_decay": 0}),
        ("nadam", {"beta_1": 0.5}, "Nadam", {"learning_rate": 0.002, "beta_1": 0.5}),
        ("adamax", {"betas": [0.5, 0.6]}, "Adamax", {"beta_1": 0.5, "beta_2": 0.6}),
        ("rmsprop", {"alpha": 0.5, "centered": True}, "RMSprop", {"rho": 0.5, "centered": True}),
        ("adadelta", {"lr": 2}, "Adadelta", {"learning_rate": 2, "rho": 0.9}),
        ("adagrad", {}, "Adagrad", {"initial_accumulator_value": 0}),
        ("adafactor", {"d": 2.0, "beta2_decay": -0.5}, "Adafactor", {"clip_threshold": 2, "beta_2_decay": -0.5}),
        ("adafactor", {"eps": (0.1, 0.2)}, "Adafactor", {"epsilon_1": 0.1, "epsilon_2": 0.2}),
        ("muon", {"ns_steps": 3, "adamw_betas": (0.5, 0.6)}, "Muon", {"ns_steps": 3, "adam_beta_2": 0.6}),
    ],
)
def test_an_optimizer_of_torch_becomes_that_of_keras(name, settings, kind, expected):
    model = build()
    with warnings_of_nnlo() as warnings:
        keras_adapter().compile_as_trained(model, OptimizerSpec.of(name, settings), "mse")
    assert type(model.optimizer).__name__ == kind
    assert {key: model.optimizer.get_config()[key] for key in expected} == pytest.approx(expected)
    assert not warnings
    model.train_on_batch(np.eye(2), np.eye(2))


def test_the_best_model_needs_no_compile_and_tells_what_keras_lacks():
    data = np.eye(2, dtype="float32"), np.eye(2, dtype="float32")
    space = {"optimizer": ["nadam"], "lr": [0.25], "momentum_decay": [0.1]}
    with warnings_of_nnlo() as warnings:
        best = nnlo.search(build, space, data, data, loss="mse", hyper_opt="grid", epochs=1, verbose=False).best_model
    assert isinstance(best.optimizer, keras.optimizers.Nadam)
    assert float(best.optimizer.learning_rate) == 0.25
    assert warnings == ["Keras' Nadam has no setting momentum_decay, so best_model lacks it"]


def test_a_cost_gets_the_keras_model_with_the_trained_weights():
    def build(pace):
        model = keras.Sequential([keras.layers.Dense(1, use_bias=False, kernel_initializer="zeros")])
        model.compile(keras.optimizers.SGD(pace), "mse")
        return model

    data = (np.ones((4, 1), "float32"),) * 2
    costs = {"output": lambda model: model(np.ones((1, 1))).sum(), "size": keras.Model.count_params}
    options = {"objectives": ["output", "size"], "hyper_opt": "grid", "epochs": 1, "verbose": False}
    result = nnlo.search(build, {"pace": [0.25, 0.125]}, data, data, costs=costs, **options)
    assert [(row["output"], row["size"]) for row in result.trials] == [(0.5, 1), (0.25, 1)]
    assert result.best_model.get_weights()[0].item() == 0.25


def test_a_trial_is_repeated_and_shared_files_are_reported(caplog):
    def build():
        keras.utils.set_random_seed(1)
        model = keras.Sequential([keras.Input((2,)), keras.layers.Dropout(0.3), keras.layers.Dense(1)])
        model.compile("sgd", "mse")
        return model

    x = np.random.default_rng(0).normal(size=(16, 2)).astype("float32")
    options = {"train_split": 0.5, "batch": 4, "epochs": 1, "split_batches": True, "verbose": False}
    callbacks = [
        keras.callbacks.ModelCheckpoint("{epoch}.weights.h5", save_weights_only=True),
        keras.callbacks.CSVLogger("log.csv"),
        keras.callbacks.CSVLogger("all.csv", append=True),
        keras.callbacks.BackupAndRestore("backup"),
    ]
    result = nnlo.search(build, {"lr": [0.1, 0.2]}, (x, x[:, :1]), trials=2, callbacks=callbacks, **options)
    shared = [text.partition(", so")[0] for text in caplog.messages if "both use" in text]
    paths = {"ModelCheckpoint": "1.weights.h5", "CSVLogger": "log.csv", "BackupAndRestore": "backup"}
    assert shared == [f"callback {name}: trials 0 and 1 both use {Path(paths[name]).absolute()}" for name in paths]
    again = nnlo.fit(build(), (x, x[:, :1]), **result.best_params, **options)
    assert again["epochs"][-1]["val_loss"] == result.best_value
