"""A .keras file brings the arguments of its model, or its layers are compared with the model."""

from pathlib import Path

import h5py
import numpy as np
import pytest

import nnlo
from nnlo.drivers.TrainingDriver import train
from nnlo.errors import OptionsError
from nnlo.keras.files import find_changed_layer
from nnlo.model.weight_files import read_provenance

keras = pytest.importorskip("keras")
pytestmark = pytest.mark.slow

MODEL = """import keras
def get_model(activation="relu", rate=0.0):
    hidden = [keras.layers.Dense(8, activation), keras.layers.Dropout(rate)]
    return keras.Sequential([keras.Input((4,)), *hidden, keras.layers.Dense(2, "softmax")])
"""
X = np.random.default_rng(0).normal(size=(40, 4)).astype("float32")
Y = X[:, :2].argmax(1)
TRAINING = "--train-data data.h5 --epochs 1 --train-split 0.8"


@pytest.fixture
def run(folder, capsys):
    """Runs the driver, and returns what it has logged."""
    Path("net.py").write_text(MODEL)
    with h5py.File("data.h5", "w") as file:
        file["features"], file["labels"] = X, Y

    def run(flags):
        capsys.readouterr()
        train(f"--model net.py --overwrite {flags}".split())
        return capsys.readouterr().err

    return run


def build(**params):
    names = {}
    exec(MODEL, names)
    return names["get_model"](**params)


def test_a_file_of_a_training_has_its_provenance(run):
    run(f"{TRAINING} --model-params activation=tanh --trial-name a --seed 5")
    assert "warning" not in run("--weights net_a_model.keras --predict data.h5").lower()
    expected = keras.saving.load_model("net_a_model.keras").predict(X, verbose=0)
    with h5py.File("data_predictions.h5") as file:
        np.testing.assert_allclose(file["predictions"][:], expected, atol=1e-6)
    assert "activation='tanh'" in run("--evaluate net_a_model.keras --val-data data.h5")
    log = run(f"{TRAINING} --weights net_a_model.keras --trial-name b")
    assert "was trained with --model-params activation='tanh', not activation='relu'" in log
    run(f"{TRAINING} --model net_a_model.keras --trial-name c")
    for trial in "bc":
        (path,) = Path().glob(f"*_{trial}_weights.safetensors")
        assert read_provenance(path)["split"]["held_out_seed"] == 5


@pytest.mark.parametrize(("task", "warns"), [("--predict data.h5", True), (TRAINING, False)])
def test_a_file_of_plain_keras_is_compared_by_its_layers(run, task, warns):
    """A training may have changed a layer on purpose, so it only names it."""
    build(activation="tanh", rate=0.5).save("plain.keras")
    difference = "Dense(activation=tanh) where this model has Dense(activation=relu)"
    lines = run(f"--weights plain.keras {task}").splitlines()
    assert ["warning" in line for line in lines if difference in line] == [warns]
    assert "with the layer" not in run(f"--weights plain.keras {task} --model-params activation=tanh")
    Path("fixed.py").write_text(MODEL.replace("def get_model(", "def get_model():\n    return make()\ndef make("))
    assert "with the layer" not in run(f"--weights plain.keras {task} --model fixed.py")


def test_a_file_of_fit_has_no_arguments_and_is_compared_by_its_layers(run):
    nnlo.fit(build(activation="tanh"), (X, Y), epochs=1, output="out", verbose=False)
    [path] = Path("out").glob("*.keras")
    assert "Dense(activation=tanh) where" in run(f"--weights {path} --predict data.h5")


def test_wrapped_layers_and_missing_values_are_compared(tmp_path):
    def make(activation="relu", most=None):
        wrapped = keras.layers.TimeDistributed(keras.layers.Dense(2, activation))
        return keras.Sequential([keras.Input((3, 4)), wrapped, keras.layers.ReLU(most)])

    path = tmp_path / "model.keras"
    make().save(path)
    assert find_changed_layer(make(), path) is None
    assert find_changed_layer(make("tanh"), path) == ("Dense(activation=relu)", "Dense(activation=tanh)")
    assert find_changed_layer(make(most=6), path) == ("ReLU(max_value=None)", "ReLU(max_value=6)")


def test_the_defaults_are_named_for_bare_weights(run):
    build().save_weights("plain.weights.h5")
    log = run("--weights plain.weights.h5 --predict data.h5 --model-params rate=0.1")
    assert "the model has the defaults activation='relu'\n" in log
    assert "warning" not in log.lower()


def test_the_best_model_of_a_search_knows_its_split():
    options = {"train_split": 0.8, "epochs": 1, "split_batches": True, "verbose": False}
    result = nnlo.search(lambda: build(), {"lr": [0.01]}, (X, Y), hyper_opt="grid", seed=2, **options)
    model = result.best_model
    for _ in range(2):  # and so does the model after a further training
        with pytest.raises(OptionsError, match=r"give train_split=0\.8"):
            nnlo.fit(model, (X, Y), **{**options, "train_split": 0.5})
        nnlo.fit(model, (X, Y), seed=0, **options)
