"""Every file with the weights of a Keras training brings the order of its columns."""

from __future__ import annotations

import json
import shutil
import zipfile
from pathlib import Path

import h5py
import numpy as np
import pytest
from numpy.lib.recfunctions import unstructured_to_structured

import nnlo
from nnlo.drivers import TrainingDriver
from nnlo.keras.backend import import_keras
from nnlo.logs import WARNED_ONCE
from nnlo.model.weight_files import PROVENANCE_KEY, read_provenance
from tests.support.hdf5 import copy_file, write

pytestmark = pytest.mark.slow

X = np.random.default_rng(0).normal(size=(24, 3)).astype("f4")
Y = (X[:, 0] > X[:, 2]).astype("i8")
TABLE = unstructured_to_structured(X, names=["pt", "eta", "phi"])
NET = """
import keras

def get_model():
    model = keras.Sequential([keras.Input((3,)), keras.layers.Dense(2)])
    model.compile("sgd", keras.losses.SparseCategoricalCrossentropy(from_logits=True))
    return model
"""
CHECKPOINTS = ["own.keras", "own.h5", "own.weights.h5"]


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    import_keras()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(TrainingDriver, "run_on_all_sync", lambda work, undo=None: work())
    monkeypatch.setattr(TrainingDriver, "world_comm", lambda: None)
    WARNED_ONCE.clear()
    Path("net.py").write_text(NET)
    copy_file(write("jets.h5", features=TABLE, labels=Y))


def run_driver(arguments):
    TrainingDriver.train(arguments.split())


def train(further=""):
    data = "--train-data jets.h5 --val-data copy_jets.h5 --feature-columns pt,eta,phi"
    run_driver(f"--model net.py {data} --batch 12 --epochs 1 --trial-name t --save-best val_loss {further}")


def fit(*callbacks):
    variables = {}
    exec(NET, variables)
    nnlo.fit(variables["get_model"](), (TABLE, Y), batch=12, epochs=2, callbacks=callbacks, verbose=False)


def predict(source, columns="phi,pt,eta"):
    run_driver(f"{source} --predict jets.h5 --feature-columns {columns} --overwrite")
    with h5py.File("jets_predictions.h5") as file:
        return file["predictions"][:]


def compute_with_keras(path, x=X):
    kernel, bias = import_keras().saving.load_model(path, compile=False).get_weights()
    return pytest.approx(x @ kernel + bias, abs=1e-5)


def drop_provenance(path):
    """Make it the file of a release before 0.11.0."""
    with zipfile.ZipFile(path) as archive:
        members = {name: archive.read(name) for name in archive.namelist()}
    metadata = json.loads(members["metadata.json"])
    metadata.pop(PROVENANCE_KEY, None)
    members["metadata.json"] = json.dumps(metadata)
    with zipfile.ZipFile(path, "w") as archive:
        for name, content in members.items():
            archive.writestr(name, content)


def test_keras_loads_the_file_without_unpacking_it(monkeypatch):
    train()
    expected = predict("--model net_t_model.keras", "pt,eta,phi")
    monkeypatch.delattr(zipfile.ZipFile, "extractall")
    monkeypatch.delattr(zipfile.ZipFile, "extract")
    assert expected == compute_with_keras("net_t_model.keras")
    with zipfile.ZipFile("net_t_model.keras") as archive:
        assert archive.testzip() is None
        assert sorted(archive.namelist()) == ["config.json", "metadata.json", "model.weights.h5"]
        assert json.loads(archive.read("metadata.json"))["keras_version"] == import_keras().__version__


def test_the_provenance_is_read_from_the_member_of_release_0_14():
    train()
    path = Path("net_t_model.keras")
    provenance = read_provenance(path)
    drop_provenance(path)
    with zipfile.ZipFile(path, "a") as archive:
        archive.writestr("nnlo.provenance.json", json.dumps(provenance))
    assert "names" in provenance and read_provenance(path) == provenance


def test_all_files_of_a_run_give_the_same_predictions():
    train("--checkpoint saved --snapshots-per-epoch 1")
    expected = compute_with_keras("net_t_model.keras")
    files = [f"net_t_{name}" for name in ("model.keras", "weights.pt", "weights.safetensors", "best.keras", "best.pt")]
    files += ["net_t_best.safetensors", max(Path("net_t_snapshots").iterdir())]
    sources = [f"--model net.py --weights {file}" for file in files]
    sources += ["--model net.py --restore saved", "--model net_t_model.keras", "--model net_t_best.keras"]
    assert [source for source in sources if predict(source) != expected] == []


def test_an_evaluation_reads_the_columns_in_the_order_of_the_file(capfd):
    train()
    capfd.readouterr()
    scores = []
    for columns in ("pt,eta,phi", "phi,pt,eta"):
        run_driver(f"--model net.py --evaluate net_t_model.keras --val-data jets.h5 --feature-columns {columns}")
        scores.append(capfd.readouterr().out)
    assert "loss" in scores[0] and scores[1] == scores[0]


def test_the_files_of_model_checkpoint_know_their_columns():
    saver = import_keras().callbacks.ModelCheckpoint
    fit(*(saver(name, save_weights_only=".weights." in name) for name in CHECKPOINTS))
    expected = compute_with_keras("own.keras")
    sources = [f"--model net.py --weights {name}" for name in CHECKPOINTS] + ["--model own.keras", "--model own.h5"]
    assert [source for source in sources if predict(source) != expected] == []
    run_driver("--model net.py --evaluate own.weights.h5 --val-data jets.h5 --feature-columns pt,eta,phi")


def test_a_file_that_model_checkpoint_does_not_replace_stays_as_it_is():
    keras = import_keras()
    keras.Sequential([keras.Input((3,)), keras.layers.Dense(2)]).save("own.keras")
    before = Path("own.keras").read_bytes()
    fit(keras.callbacks.ModelCheckpoint("own.keras", "loss", save_best_only=True, initial_value_threshold=-1))
    assert Path("own.keras").read_bytes() == before


@pytest.mark.parametrize("name", ["net_t_model.keras", "net_t_best.keras"])
def test_a_file_without_provenance_takes_the_order_from_its_run(name):
    train()
    drop_provenance(name)
    assert predict(f"--model net.py --weights {name}") == compute_with_keras(name)
    assert predict(f"--model {name}") == compute_with_keras(name)


def test_a_file_takes_no_order_from_other_weights_beside_it():
    train()
    fit(import_keras().callbacks.ModelCheckpoint("own.keras"))
    drop_provenance("own.keras")
    shutil.copy("own.keras", "net_t_model.keras")
    assert predict("--model net_t_model.keras") == compute_with_keras("own.keras", X[:, [2, 0, 1]])
