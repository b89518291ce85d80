"""A test set has its own names in a file, and gets its class weights from the training."""

import json
from pathlib import Path

import numpy as np
import pytest
import torch
import torch.nn.functional as F

import nnlo
from nnlo.drivers import OptimizationDriver, TrainingDriver
from nnlo.errors import DataError, OptionsError
from tests.support.driving import write_h5
from tests.support.scored import X, Y, build

ROWS = {"train": slice(40), "val": slice(40, 60), "test": slice(60, None)}
COMMON = ["--model", "net.py", "--trial-name", "t", "--overwrite", "--epochs", "1", "--train-data", "all.h5"]
COMMON += ["--features-name", "x_train", "--labels-name", "y_train"]
VALIDATION = ["--val-features-name", "x_val", "--val-labels-name", "y_val"]
TEST = ["--test-features-name", "x_test", "--test-labels-name", "y_test"]


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("net.py").write_text("from tests.support.scored import build as get_model")
    features = {f"x_{name}": X[rows].numpy() for name, rows in ROWS.items()}
    features["x_noisy"] = features["x_val"] + np.float32(1e-7)
    labels = {f"y_{name}": Y[rows].numpy() for name, rows in ROWS.items()}
    write_h5("all.h5", **features, **labels, x_nan=np.full((30, 5), np.nan, "f4"), x_narrow=np.ones((30, 2), "f4"))


def read(path):
    return json.loads(Path(path).read_text())


def score_plainly(path, balanced_by=None):
    model = build()
    model.load_state_dict(torch.load(path))
    weights = balanced_by and 1 / Y[ROWS[balanced_by]].bincount()
    return pytest.approx(F.cross_entropy(model(X[ROWS["test"]]), Y[ROWS["test"]], weights).item(), rel=1e-5)


@pytest.mark.parametrize("files", [[], ["--test-data", "all.h5"]])
def test_three_sets_in_one_file(files, capsys):
    flags = [*COMMON, *VALIDATION, *TEST, *files]
    TrainingDriver.train(flags)
    TrainingDriver.train([*flags, "--evaluate", "net_t_weights.safetensors", "--output", "."])
    expected = score_plainly("net_t_weights.pt")
    assert read("net_t_history.json")["test"]["loss"] == expected
    assert read("net_t_evaluation.json")["test_loss"] == expected
    assert "warning" not in capsys.readouterr().err


@pytest.mark.parametrize("further", [[], ["--evaluate", "net_t_weights.pt"]])
@pytest.mark.parametrize("flags", [[], ["--test-features-name", "x_train"]])
def test_the_training_rows_are_refused(flags, further):
    with pytest.raises(DataError, match=r"trained on: .* by --test-features-name and --test-labels-name"):
        TrainingDriver.train([*COMMON, *flags, "--test-data", "all.h5", *further])


def test_the_test_features_do_not_get_the_labels_of_the_validation():
    with pytest.raises(OptionsError, match=r"reads the labels of the validation rows .* --test-labels-name"):
        TrainingDriver.train([*COMMON, *VALIDATION, "--test-features-name", "x_noisy"])
    TrainingDriver.train([*COMMON, *VALIDATION, "--test-features-name", "x_noisy", "--test-labels-name", "y_val"])
    history = read("net_t_history.json")
    assert history["test"]["loss"] == pytest.approx(history["epochs"][-1]["val_loss"], rel=1e-5)
    assert "warnings" not in history


def test_the_validation_rows_get_a_warning(capsys):
    for further in ([], ["--evaluate", "net_t_weights.pt"]):
        TrainingDriver.train([*COMMON, *VALIDATION, "--test-data", "all.h5", *further])
        assert capsys.readouterr().err.count("scores the validation rows") == 1


@pytest.mark.parametrize(("name", "words"), [("x_tset", "--test-features-name"), ("x_narrow", "--test-data")])
def test_a_wrong_dataset_is_refused_before_the_training(name, words):
    with pytest.raises(DataError, match=words):
        TrainingDriver.train([*COMMON, *VALIDATION, *TEST[2:], "--test-features-name", name])
    assert not list(Path().glob("net_t_*"))


def test_check_data_reads_the_test_set(capsys):
    TrainingDriver.train([*COMMON, *TEST, "--check-data"])
    assert "--test-data: 30 samples" in capsys.readouterr().out
    with pytest.raises(DataError, match="--check-data"):
        TrainingDriver.train([*COMMON, *TEST[2:], "--test-features-name", "x_nan", "--check-data"])


def test_a_training_and_a_search_hand_their_class_weights_to_the_test(capsys):
    flags = [*COMMON, *VALIDATION, *TEST, "--class-weights", "balanced"]
    TrainingDriver.train(flags)
    assert read("net_t_history.json")["test"]["loss"] == score_plainly("net_t_weights.pt", "train")
    Path("space.json").write_text('{"lr": {"low": 0.05, "high": 0.1}}')
    OptimizationDriver.search([*flags, "--search-space", "space.json", "--num-iterations", "1"])
    assert read("net_t_search/best_test.json")["test"]["loss"] == score_plainly("net_t_search/best_weights.pt", "train")
    assert "count the labels" not in capsys.readouterr().err


@pytest.mark.parametrize("layer", ["InGrowingBuffer", "InCreatedBuffer"])
def test_a_search_tests_with_the_buffers_that_training_has_made(layer):
    Path("net.py").write_text(
        f"from torch import nn\nfrom tests.support.stateful import {layer}\n"
        f"def get_model():\n    return nn.Sequential({layer}(), nn.Linear(5, {int(Y.max()) + 1}))\n"
    )
    Path("space.json").write_text('{"lr": {"low": 0.05, "high": 0.1}}')
    flags = [*COMMON, *VALIDATION, *TEST, "--batch", "8"]
    OptimizationDriver.search([*flags, "--search-space", "space.json", "--num-iterations", "1"])
    buffer, weight, bias = torch.load("net_t_search/best_weights.pt").values()
    expected = F.cross_entropy(F.linear(X[ROWS["test"]] - buffer.mean(), weight, bias), Y[ROWS["test"]])
    assert read("net_t_search/best_test.json")["test"]["loss"] == pytest.approx(expected.item(), rel=1e-5)


@pytest.mark.parametrize("counted", ["train", "test"])
def test_evaluate_takes_the_class_weights_of_fit_or_says_whose_labels_it_counts(counted, caplog):
    model = build()
    if counted == "train":
        nnlo.fit(model, (X[:40], Y[:40]), class_weights="balanced", epochs=1)
    torch.save(model.state_dict(), "model.pt")
    scores = nnlo.evaluate(model, (X[60:], Y[60:]), class_weights="balanced")
    assert scores["loss"] == score_plainly("model.pt", counted)
    assert ("count the labels of `data`" in caplog.text) == (counted == "test")


def test_a_test_set_has_its_own_sample_weights():
    features = X[ROWS["test"]]
    labels = Y[ROWS["test"]]
    weights = torch.linspace(0, 2, len(labels))
    write_h5("test.h5", x_test=features.numpy(), y_test=labels.numpy(), w_test=weights.numpy())
    write_h5("all.h5", x_train=X.numpy(), y_train=Y.numpy(), w_train=np.ones(len(Y), "f4"))
    names = ["--sample-weights-name", "w_train", "--test-sample-weights-name", "w_test"]
    TrainingDriver.train([*COMMON, *TEST, "--test-data", "test.h5", *names])
    model = build()
    model.load_state_dict(torch.load("net_t_weights.pt"))
    expected = (weights * F.cross_entropy(model(features), labels, reduction="none")).mean()
    assert read("net_t_history.json")["test"]["loss"] == pytest.approx(expected.item(), rel=1e-5)
