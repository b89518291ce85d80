"""Training and validation sets that lie in one HDF5 file, under different names."""

import json
from pathlib import Path

import h5py
import numpy as np
import pytest
import torch

import nnlo
from nnlo.data.h5 import adopt_own_names
from nnlo.drivers import TrainingDriver
from nnlo.errors import DataError, OptionsError

X = np.random.default_rng(0).normal(size=(16, 4)).astype("float32")
Y = np.random.default_rng(1).normal(size=(16, 1)).astype("float32")
WEIGHTS = np.linspace(0.5, 2, 16, dtype="float32")
ARRAYS = {"X_train": X[:8], "y_train": Y[:8], "X_val": X[8:], "y_val": Y[8:]}
NAMES = {"features_name": "X_train", "labels_name": "y_train", "val_features_name": "X_val", "val_labels_name": "y_val"}
RECIPE = {"loss": "mse", "optimizer": "sgd", "lr": 0.1, "epochs": 1, "split_batches": True}
MODEL_FILE = """
import torch

get_model = lambda: torch.nn.Linear(4, 1)
get_model.defaults = {"loss": "mse", "val_features_name": "val/x", "val_labels_name": "val/y", "epochs": 1}
get_features = lambda: ("train/x", lambda x: 2 * x)
get_labels = lambda: "train/y"
"""


@pytest.fixture(autouse=True)
def file(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with h5py.File("all.h5", "w") as handle:
        handle.update(ARRAYS)
        for group, rows in (("train", slice(8)), ("val", slice(8, 16))):
            handle.update({f"{group}/x": X[rows], f"{group}/y": Y[rows], f"{group}/w": WEIGHTS[rows]})


def build():
    torch.manual_seed(0)
    return torch.nn.Linear(4, 1)


def train_plainly():
    """The validation loss after one step on the training set."""
    model = build()
    x = torch.tensor(X)
    y = torch.tensor(Y)
    torch.nn.functional.mse_loss(model(x[:8]), y[:8]).backward()
    torch.optim.SGD(model.parameters(), 0.1).step()
    return torch.nn.functional.mse_loss(model(x[8:]), y[8:]).item()


@pytest.mark.parametrize(
    ("data", "options"),
    [(["all.h5"], {}), (["all.h5", "all.h5"], {"cache_data": "cache"}), ([ARRAYS], {})],
    ids=["file", "cached", "dict"],
)
def test_fit_validates_on_the_named_set(data, options):
    history = nnlo.fit(build(), *data, **NAMES, **RECIPE, **options)
    assert history["epochs"][-1]["val_loss"] == pytest.approx(train_plainly(), rel=1e-5)
    assert "warnings" not in history


def test_the_manager_takes_a_reader_for_each_set():
    class Builder(nnlo.ModelBuilder):
        def build_model(self):
            return build()

    data = nnlo.H5Data(8, "X_train", "y_train")
    val_data = nnlo.H5Data(8, "X_val", "y_val")
    algo = nnlo.Algo("sgd", lr=0.1, loss="mse")
    manager = nnlo.MPIManager(None, data, algo, Builder(), 1, "all.h5", "all.h5", val_data=val_data, output=None)
    assert manager.train()["epochs"][-1]["val_loss"] == pytest.approx(train_plainly(), rel=1e-5)


def test_each_set_has_its_own_weights():
    model = build()
    history = nnlo.fit(
        model,
        "all.h5",
        features_name="train/x",
        labels_name="train/y",
        sample_weights_name="train/w",
        val_features_name="val/x",
        val_labels_name="val/y",
        val_sample_weights_name="val/w",
        **RECIPE,
    )
    errors = (model(torch.tensor(X[8:])).detach().numpy() - Y[8:])[:, 0] ** 2
    assert history["epochs"][-1]["val_loss"] == pytest.approx(np.average(errors, weights=WEIGHTS[8:]), rel=1e-5)


def test_an_evaluation_applies_the_models_function_and_a_split_replaces_its_names(capsys):
    Path("net.py").write_text(MODEL_FILE)
    model = build()
    torch.save(model.state_dict(), "plain.pt")
    TrainingDriver.train(["--model", "net.py", "--evaluate", "plain.pt", "--val-data", "all.h5"])
    loss = torch.nn.functional.mse_loss(model(torch.tensor(2 * X[8:])), torch.tensor(Y[8:])).item()
    assert float(capsys.readouterr().out.split()[2]) == pytest.approx(loss, rel=1e-3)
    TrainingDriver.train(["--model", "net.py", "--train-data", "all.h5", "--train-split", "0.75", "--trial-name", "t"])
    assert json.loads(Path("net_t_history.json").read_text())["val_samples"] == 2


def test_a_search_ranks_by_the_named_set():
    recipe = {name: value for name, value in RECIPE.items() if name != "lr"}
    result = nnlo.search(build, {"lr": [0.1]}, "all.h5", trials=1, **NAMES, **recipe)
    assert result.best_value == pytest.approx(train_plainly(), rel=1e-5)


def test_folds_divide_the_training_set_alone(caplog):
    recipe = {name: value for name, value in RECIPE.items() if name != "lr"} | {"n_fold": 2, "trials": 1, "seed": 1}
    named = nnlo.search(build, {"lr": [0.1]}, "all.h5", **NAMES, **recipe)
    assert "divides the training data, and does not use the validation data" in caplog.text
    alone = nnlo.search(build, {"lr": [0.1]}, "all.h5", features_name="X_train", labels_name="y_train", **recipe)
    assert named.best_value == alone.best_value


@pytest.mark.parametrize("data", ["all.h5", ARRAYS])
def test_the_validation_does_not_get_the_labels_of_the_training_by_default(data):
    with pytest.raises(OptionsError, match="reads the labels of the training samples: name its own by `val_labels_n"):
        nnlo.fit(build(), data, **NAMES | {"val_labels_name": None}, **RECIPE)


def test_both_sets_may_name_the_same_labels():
    model = build()
    history = nnlo.fit(model, "all.h5", **NAMES | {"val_labels_name": "y_train"}, **RECIPE)
    loss = torch.nn.functional.mse_loss(model(torch.tensor(X[8:])), torch.tensor(Y[:8])).item()
    assert history["epochs"][-1]["val_loss"] == pytest.approx(loss, rel=1e-5)
    assert "warnings" not in history


TABLES = {"features_name": "train", "val_features_name": "val", "feature_columns": "x", "label_columns": "y"}


@pytest.mark.parametrize("options", [{}, {"sample_weights_name": "w"}])
def test_the_columns_of_a_table_need_no_name_for_validation(options):
    assert "warnings" not in nnlo.fit(build(), "all.h5", **TABLES, **options, **RECIPE)


@pytest.mark.parametrize(("option", "name"), [("labels_name", "train"), ("sample_weights_name", "train/w")])
def test_what_lies_outside_a_table_needs_a_name_for_validation(option, name):
    with pytest.raises(OptionsError, match=f"name its own by `val_{option}`"):
        nnlo.fit(build(), "all.h5", **TABLES, **{option: name}, **RECIPE)


@pytest.mark.parametrize(
    ("options", "error", "message"),
    [
        ({"val_labels_name": "y_test"}, DataError, "no dataset 'y_test' in all.h5: .* correct `val_labels_name`"),
        ({"train_split": 0.5}, OptionsError, "drop it or `val_features_name`"),
        ({"val_features_name": "y_val"}, DataError, "while the training set of all.h5 has float .4."),
        ({"features_name": "train", "val_features_name": "other"}, DataError, "'other' holds x, y, z, while in the"),
        ({"labels_name": "kind", "val_labels_name": "val_kind"}, DataError, "enum of 'val_kind' has b=0, a=1, but"),
    ],
)
def test_a_set_that_does_not_fit_is_refused(options, error, message):
    with h5py.File("all.h5", "a") as handle:
        handle.update({"other/x": X[8:], "other/y": Y[8:], "other/z": WEIGHTS[8:]})
        handle["kind"] = np.zeros(8, h5py.enum_dtype({"a": 0, "b": 1}))
        handle["val_kind"] = np.zeros(8, h5py.enum_dtype({"b": 0, "a": 1}))
    with pytest.raises(error, match=message):
        nnlo.fit(build(), "all.h5", **NAMES | options, **RECIPE)


def test_names_that_a_step_does_not_use_get_one_warning(caplog):
    def step(model, batch):
        return (model(batch["X_train"]) - batch["y_train"]).square().mean()

    nnlo.fit(build(), ARRAYS, step=step, epochs=1, **NAMES)
    assert caplog.text.count("has no effect with a step") == 1


def test_a_name_that_arrays_lack_is_refused():
    with pytest.raises(OptionsError, match=r"no 'X_test', but X_train, .*: correct `val_features_name`"):
        nnlo.fit(build(), ARRAYS, **NAMES | {"val_features_name": "X_test"}, **RECIPE)


def test_a_reader_makes_its_copy_for_the_validation_set():
    reader = nnlo.H5Data(4, "X_train", "y_train")
    x, y = reader.with_validation_names({"features_name": "X_val", "labels_name": "y_val"}).load_data("all.h5")
    assert np.array_equal(x, X[8:])
    assert np.array_equal(y, Y[8:])
    with pytest.raises(DataError, match="--val-features-name"):
        reader.with_validation_names({"features_name": "absent"}).load_data("all.h5")


@pytest.mark.parametrize("method", ["with_validation_names", "with_own_names"])
def test_a_subclass_may_override_the_copy_for_the_validation_set(method):
    def rename(self, names, *prefix):
        return getattr(nnlo.H5Data, method)(self, {**names, "features_name": "X_val"}, *prefix)

    reader = type("Renaming", (nnlo.H5Data,), {method: rename})(8, "X_train", "y_train")
    reader.set_file_names(["all.h5"])
    history = nnlo.fit(build(), reader, val_features_name="X_train", val_labels_name="y_val", **RECIPE)
    assert history["epochs"][-1]["val_loss"] == pytest.approx(train_plainly(), rel=1e-5)


def test_the_override_for_the_validation_set_serves_the_test_set_too():
    class Renaming(nnlo.H5Data):
        def with_validation_names(self, names):
            return super().with_validation_names({"features_name": "absent"})

    with pytest.raises(DataError, match=r"'absent'.*--test-features-name"):
        adopt_own_names(Renaming(8), {"features_name": "X_val"}, "--test-").load_data("all.h5")
