"""The names of netCDF4's variables and dimensions, and the refusal of netCDF3."""

from __future__ import annotations

import os
from pathlib import Path

import h5py
import numpy as np
import pytest
import torch

import nnlo
from nnlo import H5Data
from nnlo.data.lists import read_list
from nnlo.data.sources import as_data
from nnlo.errors import DataError
from tests.support.hdf5 import write

X = np.arange(1, 25, dtype="f4").reshape(6, 4)
Y = np.arange(6)


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write_netcdf(group="/"):
    """features(sample, features) and labels(sample), as netCDF4 stores them."""
    with h5py.File("a.nc", "w") as file:
        parent = file.require_group(group)
        for name, length in (("sample", 6), ("features", 4)):
            dimension = parent.create_dataset(name, (length,), ">f4")
            dimension.make_scale(f"This is a netCDF dimension but not a netCDF variable.{length:10}")
        parent["_nc4_non_coord_features"] = X
        file["labels"] = Y
    return "a.nc"


@pytest.mark.parametrize(
    ("group", "options"),
    [
        ("/", {}),
        ("/", {"features_name": "_nc4_non_coord_features"}),
        ("/", {"features_name": "/", "feature_columns": "features"}),
        ("in", {"features_name": "in/features"}),
        ("in", {"features_name": "in"}),
        ("in", {"feature_columns": "features"}),
    ],
)
def test_a_variable_may_have_the_name_of_a_dimension(group, options):
    data = H5Data(4, **options)
    x, y = data.read_rows(write_netcdf(group), 0, None)
    assert np.array_equal(x, [X] if options == {"features_name": "in"} else X)
    assert np.array_equal(y, Y)
    assert data.describe_file("a.nc").unwritten == []


def test_an_open_file_gives_its_variables_and_no_dimensions():
    with h5py.File(write_netcdf()) as file:
        batch = as_data(file).read_batch([0, 5])
    assert {name: rows.tolist() for name, rows in batch.items()} == {"features": X[[0, 5]].tolist(), "labels": [0, 5]}


@pytest.mark.parametrize("keys", [{"features_name": "features"}, {"feature_columns": ["features"]}])
def test_a_variable_of_an_open_file_is_picked_by_its_name(keys):
    with h5py.File(write_netcdf()) as file:
        assert np.array_equal(nnlo.predict(torch.nn.Identity(), file, **keys), X)


def test_a_dimension_is_no_variable():
    with pytest.raises(DataError, match=r"'sample' is a netCDF dimension: name a variable \(features, labels\)"):
        H5Data(4, labels_name="sample").count_file(write_netcdf())
    with pytest.raises(DataError, match="features, labels") as raised:
        H5Data(4, "absent").count_file("a.nc")
    assert "sample," not in str(raised.value)
    assert "_nc4" not in str(raised.value)


@pytest.mark.parametrize("version", [1, 2, 5])
@pytest.mark.parametrize("given", ["data/a.nc", "data", "data/*.nc", "files.list"])
def test_netcdf3_is_refused_in_those_words(given, version):
    os.mkdir("data")
    Path("data/a.nc").write_bytes(b"CDF" + bytes([version]) + bytes(28))
    Path("files.list").write_text("data/a.nc\n")
    [file] = read_list(given, "--train-data")
    with pytest.raises(DataError, match=r"data/a\.nc: cannot be read: a netCDF3 file, .*convert it with nccopy"):
        H5Data(4).count_file(file)


def test_netcdf3_among_hdf5_files_is_left_out_with_a_warning(tmp_path, caplog):
    Path("old.nc").write_bytes(b"CDF\x01" + bytes(28))
    write("new.nc", features=X)
    assert read_list(tmp_path, "--train-data") == [str(tmp_path / "new.nc")]
    assert "old.nc: left out as a netCDF3 file" in caplog.text
