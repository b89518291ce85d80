"""An export says what it takes, and which steps of --predict it lacks."""

from __future__ import annotations

from pathlib import Path

import h5py
import numpy as np
import pytest
import torch

import nnlo
from nnlo.drivers import TrainingDriver
from tests.support.driving import prepare_folder, write_h5
from tests.support.jobs import labelled
from tests.support.torchscript import EXPORT_ENDING, EXPORT_FORMAT

X, Y = labelled(20)
MODEL_FILE = """
import numpy as np, nnlo, torch

def get_model(inputs=8):
    return torch.nn.Linear(inputs, 4)
"""
FUNCTION = "def get_features():\n    return 'features', np.abs\n"
STEP = "def predict_step(model, x):\n    return model(x).softmax(1)\n"
SUBCLASS = """
class Scaled(nnlo.H5Data):
    def load_data(self, file):
        x, y = super().load_data(file)
        return 2 * x, y

def get_datasets():
    return Scaled(10), None
"""
AUGMENTED = "def get_datasets():\n    return nnlo.H5Data(10, ('features', np.abs)), nnlo.H5Data(10)\n"
OWN_READER = """
class Ones(nnlo.Data):
    def load_data(self, file):
        return np.ones((10, 8)), np.zeros(10, int)

def get_datasets():
    return Ones(10), None
"""
TAKES = f"the export net_t_{EXPORT_ENDING} takes input of shape (batch, 8) and type float32"


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    prepare_folder(tmp_path, monkeypatch)


def export(capsys, code, *flags):
    """The warnings on the export, and the line on its inputs."""
    Path("net.py").write_text(MODEL_FILE + code)
    TrainingDriver.train(["--model", "net.py", "--trial-name", "t", "--export", EXPORT_FORMAT, *flags])
    out, err = capsys.readouterr()
    assert "the export" not in out
    [line] = [line[line.index("the export net") :] for line in err.splitlines() if "the export net" in line]
    return [line for line in err.splitlines() if "warning: --export" in line], line


def train(capsys, code, *flags, file="a.h5"):
    return export(capsys, code, "--epochs", "1", "--train-data", file, *flags)


@pytest.mark.parametrize(
    ("code", "flags"),
    [
        ("", []),
        ("def get_features():\n    return 'features'\n", []),
        ("def get_labels():\n    return 'labels', np.abs\n", []),
        (AUGMENTED, ["--val-data", "b.h5"]),
    ],
    ids=["plain", "a name", "a function for the labels", "a function only for the training"],
)
def test_a_complete_export_gets_no_warning(code, flags, capsys):
    assert train(capsys, code, *flags) == ([], TAKES)


@pytest.mark.parametrize(
    ("code", "flags", "lacks"),
    [
        (FUNCTION, [], "the function for 'features' in get_features():"),
        (FUNCTION, ["--train-split", "0.5"], "the function for 'features' in get_features():"),
        (STEP, [], "predict_step():"),
    ],
    ids=["function", "function and split", "step"],
)
def test_a_step_that_is_left_out_is_named(code, flags, lacks, capsys):
    [warning], line = train(capsys, code, *flags)
    assert f"saves only the model, without {lacks}" in warning and line == TAKES


def test_the_function_of_predict_is_named_after_a_training_on_tensors(capsys):
    tensors = "def get_datasets():\n    return (torch.ones(20, 8), torch.zeros(20).long()), None\n"
    [warning], line = export(capsys, FUNCTION + tensors, "--epochs", "1")
    assert "without the function in get_features()" in warning and line == TAKES


def test_an_evaluation_says_the_same(capsys):
    torch.save(torch.nn.Linear(8, 4).state_dict(), "w.pt")
    [warning], line = export(capsys, FUNCTION + STEP, "--evaluate", "w.pt", "--val-data", "b.h5")
    assert "get_features() and without predict_step()" in warning and line == TAKES


@pytest.mark.parametrize(("attribute", "warns"), [("scale_factor", True), ("_FillValue", False)])
def test_packed_features_are_named(attribute, warns, capsys):
    with h5py.File("a.h5", "a") as file:
        file["features"].attrs[attribute] = 0.5
    warnings, _ = train(capsys, "")
    assert ["the unpacking of 'features'" in warning for warning in warnings] == [True] * warns


def test_the_line_has_the_order_of_the_columns(capsys):
    write_h5("table.h5", **{"features/a": X[:, 0], "features/b": X[:, 1], "labels": Y})
    warnings, line = train(capsys, "", "--feature-columns", "b,a", "--model-params", "inputs=2", file="table.h5")
    assert not warnings and line.endswith("(batch, 2) and type float32, with the columns b, a")


def test_the_line_names_a_transposition(capsys):
    write_h5("last.h5", features=X.T, labels=Y)
    expected = f"{TAKES}, transposed as by --sample-axis last"
    assert train(capsys, "", "--sample-axis", "last", file="last.h5") == ([], expected)


def test_the_line_names_a_reader_of_other_files(capsys):
    assert train(capsys, OWN_READER) == ([], f"{TAKES}, as Ones.load_data() returns them")


def test_the_line_names_an_override_of_load_data(capsys):
    """It may change only the labels, so there is no warning."""
    assert train(capsys, SUBCLASS, "--val-data", "b.h5") == ([], f"{TAKES}, as Scaled.load_data() returns them")


def test_fit_keeps_the_warning_in_its_history():
    data = nnlo.H5Data(10, ("features", np.abs))
    data.set_file_names(["a.h5"])
    history = nnlo.fit(torch.nn.Linear(8, 4), data, epochs=1, output=".", export=EXPORT_FORMAT, verbose=False)
    assert ["without the function for 'features' in features_name" in text for text in history["warnings"]] == [True]
