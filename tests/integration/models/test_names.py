"""Columns and dimensions are matched by name between training, validation and prediction."""

from __future__ import annotations

import copy
import re
from pathlib import Path

import h5py
import numpy as np
import pytest
import torch
from numpy.lib.recfunctions import repack_fields, unstructured_to_structured
from torch import nn

import nnlo
from nnlo import landscape
from nnlo.comm.virtual.world import VirtualWorld
from nnlo.drivers import TrainingDriver
from nnlo.errors import DataError
from nnlo.logs import WARNED_ONCE
from tests.support.hdf5 import import_netcdf, write
from tests.support.jobs import Built

NAMES = ["pt", "eta", "phi"]
OTHER_ORDER = ["phi", "pt", "eta"]
X = np.random.default_rng(0).normal(size=(24, 3)).astype("f4")
Y = (X[:, 0] > X[:, 2]).astype("i8")
GRIDS = np.random.default_rng(1).normal(size=(24, 3, 3)).astype("f4")
OPTIONS = {"batch": 12, "epochs": 1, "lr": 0.1, "split_batches": True, "verbose": False}


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(TrainingDriver, "run_on_all_sync", lambda work, undo=None: work())
    monkeypatch.setattr(TrainingDriver, "world_comm", lambda: None)
    WARNED_ONCE.clear()


def make_records(order=NAMES, names=NAMES):
    return repack_fields(unstructured_to_structured(X, names=names)[order])


def make_table(kind, order):
    records = make_records(order)
    if kind == "compound":
        file = h5py.File("".join(order), "w", driver="core", backing_store=False)
        return file.create_dataset("table", data=records)
    if kind == "pandas":
        return pytest.importorskip("pandas").DataFrame(records)
    if kind == "arrow":
        return pytest.importorskip("pyarrow").table({name: records[name] for name in order})
    return records


def compute_loss(model):
    return pytest.approx(nn.functional.cross_entropy(model(torch.tensor(X)), torch.tensor(Y)).item(), rel=1e-5)


def list_warnings(caplog):
    return [record.getMessage() for record in caplog.records if record.levelname == "WARNING"]


@pytest.mark.parametrize("kind", ["records", "compound", "pandas", "arrow"])
def test_columns_in_another_order_are_read_by_name(kind, caplog):
    model = nn.Linear(3, 2)
    other = make_table(kind, OTHER_ORDER)
    history = nnlo.fit(model, (make_table(kind, NAMES), Y), (other, Y), **OPTIONS)
    assert history["epochs"][-1]["val_loss"] == compute_loss(model)
    torch.testing.assert_close(nnlo.predict(model, other), model(torch.tensor(X)))
    assert nnlo.evaluate(model, (other, Y))["loss"] == compute_loss(model)
    assert list_warnings(caplog) == []


@pytest.mark.parametrize("kind", ["table", "file"])
def test_picked_columns_of_features_and_labels_are_scored_in_the_order_of_the_training(kind, caplog):
    write("a.h5", table=make_records())
    data = make_records() if kind == "table" else "a.h5"
    model = nn.Linear(3, 2)
    nnlo.fit(model, data, feature_columns=NAMES, label_columns=["pt", "phi"], loss="mse", **OPTIONS)
    expected = (model(torch.tensor(X)) - torch.tensor(X[:, [0, 2]])).square().mean().item()
    for scored in (make_records(), "a.h5"):
        scores = nnlo.evaluate(model, scored, feature_columns=OTHER_ORDER, label_columns=["phi", "pt"], loss="mse")
        assert scores["loss"] == pytest.approx(expected, rel=1e-5)
    assert "by position" not in caplog.text


def write_block(path, order):
    """A pandas store in the fixed format, as `DataFrame.to_hdf` writes it."""
    with h5py.File(path, "w") as file:
        group = file.create_group("jets")
        group.attrs["pandas_type"] = np.bytes_("frame")
        group["block0_items"] = np.array(order, "S")
        group["block0_values"] = X[:, [NAMES.index(name) for name in order]]
        file["labels"] = Y
    return path


def test_the_block_of_a_pandas_store_is_read_by_name(caplog):
    model = nn.Linear(3, 2)
    name = {"features_name": "jets/block0_values"}
    other = write_block("b.h5", OTHER_ORDER)
    history = nnlo.fit(model, write_block("a.h5", NAMES), other, **name, **OPTIONS)
    assert history["epochs"][-1]["val_loss"] == compute_loss(model)
    assert nnlo.evaluate(model, other, **name)["loss"] == compute_loss(model)
    torch.testing.assert_close(nnlo.predict(model, other, **name), model(torch.tensor(X)))
    assert list_warnings(caplog) == []


def test_a_table_validates_a_training_on_files():
    write("a.h5", features=make_records(), labels=Y)
    model = nn.Linear(3, 2)
    reader = nnlo.H5Data(12, feature_columns=NAMES)
    reader.set_file_names(["a.h5"])
    history = nnlo.fit(model, reader, (make_records(OTHER_ORDER), Y), **OPTIONS)
    assert history["epochs"][-1]["val_loss"] == compute_loss(model)


def test_tables_in_a_dict_and_tables_of_labels_are_read_by_name(caplog):
    model = nn.Linear(3, 3)
    train = {"input": make_records(), "labels": make_records()}
    val = {"labels": make_records(NAMES[::-1]), "input": make_records(OTHER_ORDER)}
    history = nnlo.fit(model, train, val, loss="mse", comm=VirtualWorld(3), **OPTIONS)
    outputs = model(torch.tensor(X))
    assert history["epochs"][-1]["val_loss"] == pytest.approx((outputs - torch.tensor(X)).square().mean().item())
    torch.testing.assert_close(nnlo.predict(model, {"input": val["input"]}, comm=VirtualWorld(2)), outputs)
    assert list_warnings(caplog) == []


@pytest.mark.parametrize("names", [["a", "b", "c"], ["eta", "phi", "mass"]])
def test_other_columns_are_read_by_position(names, caplog):
    model = nn.Linear(3, 2)
    other = make_records(names, names)
    history = nnlo.fit(model, (make_records(), Y), (other, Y), **OPTIONS)
    assert history["epochs"][-1]["val_loss"] == compute_loss(model)
    torch.testing.assert_close(nnlo.predict(model, other), model(torch.tensor(X)))
    assert list_warnings(caplog) == []


def test_columns_that_are_only_numbered_are_read_by_position(caplog):
    model = nn.Linear(3, 2)
    train, val = (make_records(names, names) for names in (["2", "0", "1"], ["0", "1", "2"]))
    history = nnlo.fit(model, (train, Y), (val, Y), **OPTIONS)
    assert history["epochs"][-1]["val_loss"] == compute_loss(model)
    assert list_warnings(caplog) == []


@pytest.mark.parametrize("ranks", [1, 3])
def test_a_further_training_keeps_the_order(ranks, caplog):
    models = [nn.Linear(3, 2)]
    models.append(copy.deepcopy(models[0]))
    for model, order in zip(models, (NAMES, OTHER_ORDER), strict=True):
        nnlo.fit(model, (make_records(), Y), **OPTIONS)
        nnlo.fit(model, (make_records(order), Y), comm=VirtualWorld(ranks) if ranks > 1 else None, **OPTIONS)
    torch.testing.assert_close(models[1].weight, models[0].weight)
    torch.testing.assert_close(nnlo.predict(models[1], make_records(OTHER_ORDER)), models[0](torch.tensor(X)))
    assert "by position" not in caplog.text


@pytest.mark.sampled(2)
@pytest.mark.parametrize("split", ["", "--train-split 0.75"])
@pytest.mark.parametrize("start", ["--restore saved --epochs 2", "--weights net_t_weights.pt --epochs 1"])
def test_a_run_goes_on_in_the_order_of_the_stored_run(start, split, tmp_path, monkeypatch, capfd):
    weights = []
    for columns in ("pt,eta,phi", "phi,pt,eta"):
        (tmp_path / columns).mkdir()
        monkeypatch.chdir(tmp_path / columns)
        Path("net.py").write_text("from torch import nn\nget_model = lambda: nn.Linear(3, 2)\n")
        write("a.h5", features=make_records(), labels=Y)
        run_driver(f"--train-data a.h5 --feature-columns pt,eta,phi --epochs 1 --checkpoint saved {split}")
        run_driver(f"--train-data a.h5 --feature-columns {columns} {start} --output next {split}")
        weights.append(torch.load("next/net_t_weights.pt"))
    torch.testing.assert_close(weights[1], weights[0])
    assert "by position" not in capfd.readouterr().err


def test_a_landscape_reads_the_columns_in_the_order_of_the_training():
    model = nn.Linear(3, 2)
    nnlo.fit(model, (make_records(), Y), **OPTIONS)
    analyses = [
        landscape.analyze(model, "cross_entropy", (make_records(order), Y), measure="spectrum", eigenvalues=1)
        for order in (NAMES, OTHER_ORDER)
    ]
    assert analyses[1]["eigenvalues"] == pytest.approx(analyses[0]["eigenvalues"])


def test_the_best_model_of_a_search_knows_its_columns():
    other = make_records(OTHER_ORDER)
    options = {name: value for name, value in OPTIONS.items() if name != "lr"}
    result = nnlo.search(lambda: nn.Linear(3, 2), {"lr": [0.1]}, (make_records(), Y), (other, Y), trials=1, **options)
    assert result.best_value == compute_loss(result.best_model)
    torch.testing.assert_close(nnlo.predict(result.best_model, other), result.best_model(torch.tensor(X)))


def test_a_function_gets_the_fields_in_the_order_of_the_training(capfd):
    write("a.h5", features=make_records(), labels=Y)
    Path("net.py").write_text(
        "from numpy.lib.recfunctions import structured_to_unstructured\nfrom torch import nn\n"
        "get_model = lambda: nn.Linear(3, 2)\nget_features = lambda: ('features', structured_to_unstructured)\n"
    )
    write("b.h5", features=make_records(OTHER_ORDER), labels=Y)
    run_driver("--train-data a.h5 --epochs 1")
    run_driver("--predict b.h5 --weights net_t_weights.pt")
    check_predictions()
    assert evaluate("--val-data b.h5", capfd) == evaluate("--val-data a.h5", capfd)


def evaluate(flags, capfd):
    """The scores that --evaluate prints."""
    capfd.readouterr()
    run_driver(f"--evaluate net_t_weights.pt {flags}")
    printed = capfd.readouterr()
    assert "loss" in printed.out and "warning" not in printed.err
    return printed.out


def run_driver(flags):
    with pytest.raises(SystemExit) as end:
        TrainingDriver.main(["--model", "net.py", "--trial-name", "t", *flags.split()])
    assert end.value.code == 0


def check_predictions():
    model = nn.Linear(3, 2)
    model.load_state_dict(torch.load("net_t_weights.pt"))
    with h5py.File("b_predictions.h5") as file:
        torch.testing.assert_close(torch.tensor(file["predictions"][()]), model(torch.tensor(X)))


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    "weights", ["--weights net_t_weights.pt", "--weights net_t_weights.safetensors", "--restore saved"]
)
def test_stored_weights_know_their_columns(weights, capfd):
    Path("net.py").write_text("from torch import nn\nget_model = lambda: nn.Linear(3, 2)\n")
    write("b.h5", features=make_records(OTHER_ORDER), labels=Y)
    run_driver("--train-data b.h5 --feature-columns pt,eta,phi --epochs 1 --checkpoint saved")
    run_driver(f"--predict b.h5 --feature-columns phi,pt,eta {weights}")
    check_predictions()
    for flag in ("--val-data", "--test-data"):
        scores = [evaluate(f"{flag} b.h5 --feature-columns {order}", capfd) for order in ("phi,pt,eta", "pt,eta,phi")]
        assert scores[0] == scores[1]


def write_grids(path, dimensions=("time", "lat", "lon"), lat=(10, 20, 30)):
    """A variable with dimensions, of which only lat has a coordinate."""
    with import_netcdf().Dataset(path, "w") as file:
        for name, length in zip(dimensions, GRIDS.shape, strict=True):
            file.createDimension(name, length)
        if "lat" in dimensions:
            file.createVariable("lat", np.array(lat).dtype, "lat")[:] = lat
        file.createVariable("features", GRIDS.dtype, dimensions)[:] = GRIDS
        file.createVariable("labels", Y.dtype, dimensions[0])[:] = Y
    return path


def make_grid_model():
    return nn.Sequential(nn.Flatten(), nn.Linear(9, 2))


@pytest.mark.slow
@pytest.mark.parametrize("use", ["validation", "training"])
def test_transposed_files_are_refused(use):
    first = write_grids("a.nc")
    other = write_grids("b.nc", ("time", "lon", "lat"))
    with pytest.raises(DataError, match=r"\(time, lon, lat\), but \(time, lat, lon\) in a.nc: store them in one order"):
        nnlo.fit(make_grid_model(), *([[first, other]] if use == "training" else [first, other]), **OPTIONS)


@pytest.mark.slow
@pytest.mark.parametrize("use", ["validation", "training"])
def test_reordered_coordinates_are_refused_but_not_another_region(use):
    def fit(lat):
        files = [write_grids("a.nc"), write_grids(f"b{lat[0]}.nc", lat=lat)]
        return nnlo.fit(make_grid_model(), *([files] if use == "training" else files), **OPTIONS)

    with pytest.raises(DataError, match=r"lat are \(30.0, 20.0, 10.0\), but .* in a.nc: store them in one order"):
        fit((30.0, 20.0, 10.0))
    assert fit((40.0, 50.0, 60.0))["epochs"]


@pytest.mark.sampled(4)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "orders"),
    [
        ({"dimensions": ("time", "lon", "lat")}, r"\(time, lon, lat\), but \(time, lat, lon\)"),
        ({"lat": (30.0, 20.0, 10.0)}, r"lat are \(30.0, 20.0, 10.0\), but \(10.0, 20.0, 30.0\)"),
    ],
)
@pytest.mark.parametrize("library", ["h5py", "netCDF4", "xarray"])
def test_a_further_training_notices_another_order_of_dimensions_and_coordinates(library, changes, orders, caplog):
    model = make_grid_model()
    nnlo.fit(model, write_grids("a.nc"), **OPTIONS)
    open_file = import_netcdf().Dataset if library == "netCDF4" else h5py.File
    if library == "xarray":
        open_file = pytest.importorskip("xarray").open_dataset
    with open_file(write_grids("b.nc", **changes)) as file:
        nnlo.fit(model, (file["features"], Y), **OPTIONS)
    [warning] = list_warnings(caplog)
    assert re.search(orders, warning)


@pytest.mark.slow
@pytest.mark.parametrize(
    "changes",
    [
        {"dimensions": ("sample", "lat", "lon"), "lat": (40, 50, 60)},
        {"dimensions": ("time", "y", "x")},
        {"lat": (60, 50, 40)},
        {"lat": (1_700_000_000, 1_700_000_001, 1_700_000_002)},
    ],
)
def test_other_dimensions_and_regions_are_read_by_position(changes, caplog):
    history = nnlo.fit(make_grid_model(), write_grids("a.nc"), write_grids("b.nc", **changes), **OPTIONS)
    assert len(history["epochs"]) == 1
    assert list_warnings(caplog) == []


@pytest.mark.slow
def test_a_subclass_may_correct_the_order_itself(caplog):
    class Flipping(nnlo.H5Data):
        def load_data(self, file):
            x, y = super().load_data(file)
            return x[:, ::-1].copy() if file.endswith("b.nc") else x, y

    files = [write_grids("a.nc"), write_grids("b.nc", lat=(30, 20, 10))]
    manager = nnlo.MPIManager(None, Flipping(12), nnlo.Algo("sgd"), Built(make_grid_model), 1, files, None, output=None)
    assert manager.train()["epochs"][0]["samples"] == 48
    assert "matched by position" not in caplog.text


@pytest.mark.slow
def test_a_function_may_transpose_the_validation_files():
    val = nnlo.H5Data(12, ("features", lambda x: x.transpose(0, 2, 1)))
    val.set_file_names([write_grids("b.nc", ("time", "lon", "lat"))])
    train = nnlo.H5Data(12)
    train.set_file_names([write_grids("a.nc")])
    assert nnlo.fit(make_grid_model(), train, val, **OPTIONS)["val_samples"] == 24
