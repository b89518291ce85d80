"""Virtual datasets are read from their sources to the same values as HDF5 gives."""

from __future__ import annotations

import os

import h5py
import numpy as np
import pytest
from h5py import h5s
from numpy import s_

from nnlo import H5Data
from nnlo.data.hdf5.virtual import VirtualDataset
from nnlo.data.sources import as_data
from nnlo.errors import DataError
from tests.support.hdf5 import write

X = np.arange(1, 12 * 4 * 6 + 1).reshape(12, 4, 6)
#: The shape of a virtual dataset, and pairs of its cells and those of X.
LAYOUTS = {
    "joined, with a gap": ((26, 4, 6), [(s_[:12], ...), (s_[14:], ...)]),
    "stacked": ((2, 12, 4, 6), [(0, ...), (1, ...)]),
    "side by side": ((12, 5), [(s_[:, :4], s_[:, :, 2]), (s_[:, 4], s_[:, 1, 1])]),
    "interleaved": ((12, 4, 6), [(s_[::2, :, ::2], s_[6:, :, :3]), (s_[1::2], s_[::2])]),
    "listed": ((9, 4, 6), [(s_[[0, 1, 5, 8]], s_[[2, 6, 7, 11]])]),
    "blocks": ((12, 4, 6), [(h5py.MultiBlockSlice(1, 4, 3, 2), h5py.MultiBlockSlice(0, 5, 2, 3))]),
    "flattened": ((12, 24), [(..., ...)]),
    "merged rows": ((48, 6), [(..., ...)]),
    "reshaped": ((9, 1, 32), [(..., ...)]),
}


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write("part.h5", features=X)


def write_virtual(shape, pairs=((..., ...),), dtype="f4", source=("part.h5", "features", X.shape), **options):
    layout = h5py.VirtualLayout(shape, dtype)
    for target, cells in pairs:
        whole = h5py.VirtualSource(*source)
        layout[target] = whole if cells is ... else whole[cells]
    with h5py.File("whole.h5", "w") as file:
        file.create_virtual_dataset("features", layout, **options)
        file["labels"] = np.arange(shape[0])


def assert_reads_as_hdf5():
    rng = np.random.default_rng(0)
    with h5py.File("whole.h5") as file:
        expected = file["features"][()]
        dataset = VirtualDataset(file["features"])
        for axis, length in enumerate(file["features"].shape):
            for rows in (np.arange(length), *(rng.integers(length, size=size) for size in (0, 1, 2, 3, 5, length))):
                np.testing.assert_array_equal(dataset.take(rows, axis), expected.take(rows, axis), strict=True)
    return expected


@pytest.mark.parametrize(("is_nested", "short_row_bytes"), [(False, 0), (False, 4096), (True, 4096)])
@pytest.mark.parametrize("name", LAYOUTS)
def test_layouts(name, is_nested, short_row_bytes, monkeypatch):
    monkeypatch.setattr("nnlo.data.hdf5.virtual._MOST_RUNS", 2)
    monkeypatch.setattr("nnlo.data.hdf5.virtual._SHORT_ROW_BYTES", short_row_bytes)
    shape, pairs = LAYOUTS[name]
    write_virtual(shape, pairs, fillvalue=-1)
    if is_nested:
        os.rename("whole.h5", "inner.h5")
        write_virtual(shape, source=("inner.h5", "features", shape))
    expected = assert_reads_as_hdf5()
    spans = [(1, 2), (0, 2)]
    assert np.array_equal(H5Data(4).read_spans("whole.h5", spans)[0], expected[[1, 0, 1]])
    last = H5Data(4, labels_name="features", sample_axis="last")
    assert np.array_equal(last.read_spans("whole.h5", spans)[0], np.moveaxis(expected, -1, 0)[[1, 0, 1]])


@pytest.mark.parametrize(
    ("values", "dtype"),
    [
        (np.array([1, 300]), "u1"),
        (np.array(5.0), ">f8"),
        (np.array([True, False]), "?"),
        (np.array([1j, 2]), "c16"),
        (np.array(["a", "bc"], h5py.string_dtype()), h5py.string_dtype()),
        (np.array([(1, 2), (3, 4)], [("a", "i4"), ("b", "f4")]), [("b", "f8"), ("a", "i8")]),
    ],
)
def test_types(values, dtype):
    write("part.h5", features=values)
    write_virtual((values.size,), dtype=dtype, source=("part.h5", "features", values.shape))
    assert_reads_as_hdf5()


def test_enums_of_sources_are_matched_by_name():
    write("part.h5", features=np.array([0, 1, 1], h5py.enum_dtype({"a": 0, "b": 1})))
    write_virtual((3,), dtype=h5py.enum_dtype({"a": 1, "b": 0}), source=("part.h5", "features", (3,)))
    assert H5Data(4).read_rows("whole.h5", 0, 3)[0].tolist() == [1, 0, 0]


def test_selections_that_are_no_grids():
    target = h5s.create_simple((6, 5))
    target.select_hyperslab((0, 1), (2, 4))
    target.select_hyperslab((3, 0), (3, 2), op=h5s.SELECT_OR)
    cells = h5s.create_simple(X.shape)
    cells.select_hyperslab((1, 0, 0), (2, 1, 5))
    cells.select_hyperslab((2, 2, 1), (1, 2, 2), op=h5s.SELECT_OR)
    properties = h5py.h5p.create(h5py.h5p.DATASET_CREATE)
    properties.set_virtual(target, b"part.h5", b"features", cells)
    with h5py.File("whole.h5", "w") as file:
        h5py.h5d.create(file.id, b"features", h5py.h5t.NATIVE_FLOAT, target, properties)
    assert np.count_nonzero(assert_reads_as_hdf5()) == 14


def test_growing_sources_of_unequal_lengths():
    layout = h5py.VirtualLayout((24, 4, 6), X.dtype, maxshape=(None, 4, 6))
    for number, rows in enumerate((12, 7)):
        with h5py.File(f"{number}.h5", "w") as file:
            source = h5py.VirtualSource(file.create_dataset("x", data=X[:rows], maxshape=(None, 4, 6)))
        layout[number : h5s.UNLIMITED : 2] = source[: h5s.UNLIMITED]
    with h5py.File("whole.h5", "w") as file:
        file.create_virtual_dataset("features", layout, fillvalue=-1)
    assert len(assert_reads_as_hdf5()) == 23


def test_a_source_that_the_script_has_open():
    """HDF5 cannot open it with other locking."""
    write_virtual(X.shape)
    with h5py.File("part.h5"):
        assert np.array_equal(H5Data(4).read_rows("whole.h5", 0, None)[0], X)


def test_a_missing_source_of_an_open_dataset():
    write_virtual(X.shape)
    os.remove("part.h5")
    with h5py.File("whole.h5") as file, pytest.raises(DataError, match=r"in part\.h5 \('features'\), which is not"):
        as_data(file["features"]).read_batch([0])
