"""Virtual datasets are read from their sources to the same values as HDF5 gives."""

from __future__ import annotations

import gc
import os
import re
from unittest import mock

import h5py
import numpy as np
import pytest
import torch
from h5py import h5s
from numpy import s_

import nnlo
from nnlo import H5Data
from nnlo.data.hdf5.regions import Runs
from nnlo.data.hdf5.unwritten import _make_search, find_unwritten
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


@pytest.mark.sampled(8)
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
    with h5py.File("whole.h5") as file:
        gaps = np.argwhere(expected == -1)
        first = tuple(gaps.min(axis=0) * (not is_nested)) if len(gaps) else None
        assert find_unwritten(file["features"]) == first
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
    with h5py.File("whole.h5") as file:
        assert _make_search(file["features"])(((0, 1), (1, 4))) is None
        assert _make_search(file["features"])(((3, 0), (5, 4))) == (3, 2)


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


def assert_refused(shape):
    """Both before the training and by a read, of a path and of an open dataset, whose first row may be sound."""
    message = re.escape(f"part.h5 ('features'), which has the shape {shape} and does not fit its mapping")
    with pytest.raises(DataError, match=message):
        H5Data(4).describe_file("whole.h5")
    with pytest.raises(DataError, match=message):
        H5Data(4).read_rows("whole.h5", 0, None)
    with h5py.File("whole.h5") as file, pytest.raises(DataError, match=message):
        as_data(file["features"]).read_batch([0])


@pytest.mark.parametrize("is_nested", [False, True])
@pytest.mark.parametrize("shape", [(11, 4, 6), (12, 4, 3), (0, 4, 6), (12, 8, 6), (48, 4, 3), ()])
def test_a_whole_source_of_another_size_is_refused_as_by_hdf5(shape, is_nested):
    write("sound.h5", features=X)
    write("part.h5", features=np.ones(shape))
    layout = h5py.VirtualLayout((24, 4, 6), "f4")
    layout[:12] = h5py.VirtualSource("sound.h5", "features", X.shape)
    layout[12:] = h5py.VirtualSource("part.h5", "features", X.shape)
    with h5py.File(write("whole.h5", labels=np.arange(24)), "a") as file:
        file.create_virtual_dataset("features", layout)
    if is_nested:
        os.rename("whole.h5", "inner.h5")
        write_virtual(layout.shape, source=("inner.h5", "features", layout.shape))
    with h5py.File("whole.h5") as file, pytest.raises(OSError, match="different number of elements"):
        file["features"][()]
    assert_refused(shape)


@pytest.mark.parametrize("shape", [(9, 4, 6), (12, 4, 5), (12, 24), (12, 4, 6, 1)])
def test_a_slice_beyond_the_end_of_a_source_is_refused(shape):
    """HDF5 fails, or reads whatever follows in the file."""
    write("part.h5", features=np.ones(shape))
    write_virtual((8, 4, 6), [(..., s_[2:10])])
    assert_refused(shape)


@pytest.mark.parametrize("shape", [(12, 4, 6), (1, 12, 24)])
def test_a_source_that_has_gained_rows_gives_its_first(shape):
    write("part.h5", features=np.concatenate([X, -X[:3]]))
    write_virtual(shape)
    assert np.array_equal(H5Data(4).read_rows("whole.h5", 0, None)[0], X.reshape(shape))


def write_growing(kind, lengths):
    """Two sources that can grow, interleaved, or one after the other with room for 12 rows."""
    layout = h5py.VirtualLayout((24, 4, 6), X.dtype, maxshape=(None, 4, 6))
    for number, rows in enumerate(lengths):
        with h5py.File(f"{number}.h5", "w") as file:
            file.create_dataset("x", data=X[:rows], maxshape=(None, 4, 6), chunks=(1, 4, 6))
        source = h5py.VirtualSource(f"{number}.h5", "x", X.shape, maxshape=(None, 4, 6))
        if kind == "interleaved":
            layout[number : h5s.UNLIMITED : 2] = source[: h5s.UNLIMITED]
        else:
            layout[12 * number : 12 * number + 12] = source[:12]
    with h5py.File("whole.h5", "w") as file:
        file["labels"] = np.arange(len(file.create_virtual_dataset("features", layout)))


def assert_refuses_first_empty_row(row, caplog):
    empty = np.flatnonzero(~assert_reads_as_hdf5().any(axis=(1, 2)))
    assert empty[:1].tolist() == ([] if row is None else [row])
    texts = H5Data(4, labels_name="features").describe_file("whole.h5").unwritten
    assert [text.partition(") ")[2] for text in texts] == [
        f"has rows that were never written, from row {first} or later" for first in empty[:1]
    ]
    with h5py.File(os.path.abspath("whole.h5")) as file:
        if row is None:
            as_data(file["features"]).read_batch([0])
        else:
            with pytest.raises(DataError, match=f"never written, from row {row} or later"):
                as_data(file["features"])
    assert not caplog.records


@pytest.mark.parametrize(
    ("kind", "lengths", "row"),
    [
        ("interleaved", (12, 7), 15),
        ("interleaved", (0, 12), 0),
        ("interleaved", (12, 11), None),
        ("joined", (12, 5), 17),
        ("joined", (12, 12), None),
    ],
)
def test_rows_that_a_growing_source_lacks_are_refused(kind, lengths, row, caplog):
    write_growing(kind, lengths)
    assert_refuses_first_empty_row(row, caplog)


@pytest.mark.parametrize(("files", "row"), [(["a0", "a1", "b0", "b1"], None), (["a0", "a1", "a2", "b0"], 36)])
def test_rows_that_a_pattern_of_sources_lacks_are_refused(files, row, caplog):
    properties = h5py.h5p.create(h5py.h5p.DATASET_CREATE)
    space = h5s.create_simple((0, 4, 6), (h5s.UNLIMITED, 4, 6))
    for start, pattern in ((0, b"a%b.h5"), (12, b"b%b.h5")):
        space.select_hyperslab((start, 0, 0), (h5s.UNLIMITED, 1, 1), (24, 1, 1), X.shape)
        properties.set_virtual(space, pattern, b"features", h5s.create_simple(X.shape))
    for name in files:
        write(f"{name}.h5", features=X)
    with h5py.File("whole.h5", "w") as file:
        h5py.h5d.create(file.id, b"features", h5py.h5t.NATIVE_FLOAT, space, properties)
    assert_refuses_first_empty_row(row, caplog)
    write("a1.h5", features=X[:5])
    with pytest.raises(DataError, match=r"a1\.h5 \('features'\), which has the shape \(5, 4, 6\)"):
        H5Data(4, labels_name="features").describe_file("whole.h5")


def test_the_work_for_a_source_does_not_grow_with_their_number(monkeypatch):
    """To close a file, h5py visits all its live objects."""
    live = []
    close = h5py.File.close

    def count_selections():
        return sum(type(each) is h5s.SpaceID for each in gc.get_objects(0))

    def count_and_close(file):
        live.append(count_selections())
        close(file)

    def measure(sources):
        layout = h5py.VirtualLayout((12 * sources, 4, 6), X.dtype)
        for number in range(sources):
            layout[number::sources] = h5py.VirtualSource(write(f"{number}.h5", x=X), "x", X.shape)
        with h5py.File(write("whole.h5", labels=np.arange(12 * sources)), "a") as file:
            file.create_virtual_dataset("features", layout)
        del layout
        live.clear()
        before = count_selections()
        data = H5Data(4)
        data.describe_file("whole.h5")
        assert np.array_equal(data.read_rows("whole.h5", 0, None)[0], X.repeat(sources, axis=0))
        data.close_files()
        return max(live) - before, len(live)

    monkeypatch.setattr(h5py.File, "close", count_and_close)
    gc.collect(0)
    gc.disable()  # so that all new objects stay in the youngest generation
    try:
        few_objects, few_closes = measure(3)
        many_objects, many_closes = measure(12)
    finally:
        gc.enable()
    assert many_objects <= few_objects
    assert many_closes <= 4 * few_closes


@pytest.mark.parametrize("indices", [np.arange(30), np.array([3, 12]), np.array([0, 1, 2, 3, 4, 5, 22, 40])])
def test_runs_find_their_indices_among_few_or_many(indices):
    selected = np.array([2, 3, 11, 12, 13, 22])
    places, positions = Runs([2, 11, 22], [4, 14, 23]).find(indices)
    assert indices[places].tolist() == selected[positions].tolist() == np.intersect1d(indices, selected).tolist()


def write_joined(sources):
    layout = h5py.VirtualLayout((12 * sources, 4, 6), "f4")
    for number in range(sources):
        layout[12 * number : 12 * number + 12] = h5py.VirtualSource(write(f"{number}.h5", x=X), "x", X.shape)
    with h5py.File("whole.h5", "w") as file:
        file.create_virtual_dataset("features", layout)


def test_a_prediction_looks_only_at_the_sources_of_each_chunk():
    def count_looks(sources):
        write_joined(sources)
        with mock.patch.object(os, "stat", wraps=os.stat) as stat:
            assert np.array_equal(nnlo.predict(torch.nn.Identity(), "whole.h5", batch=1), np.tile(X, (sources, 1, 1)))
        h5py.File("whole.h5", "a").close()  # which fails while the file is open for reading
        return sum(str(call.args[0]).endswith("0.h5") for call in stat.call_args_list)

    assert count_looks(2) == count_looks(8)


def test_a_prediction_notices_a_source_that_changes_while_the_file_is_open():
    class Rewriting(torch.nn.Identity):
        def forward(self, x):
            os.utime("1.h5", (0, 0))
            return x

    write_joined(2)
    with pytest.raises(DataError, match=r"its source .*1\.h5 was rewritten during the run"):
        nnlo.predict(Rewriting(), "whole.h5", batch=1)
