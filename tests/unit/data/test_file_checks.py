"""The checks of files cost what a file holds, not what it declares, and name what is wrong with it."""

import tracemalloc

import h5py
import numpy as np
import pytest
from torch import nn

import nnlo
from nnlo.data.hdf5 import sources
from nnlo.data.hdf5.regions import Region, Runs
from nnlo.data.hdf5.sources import StoredCells, share_cells
from nnlo.data.hdf5.unwritten import find_unwritten, has_empty_rows
from nnlo.errors import DataError


def write(path):
    with h5py.File(path, "w") as file:
        file["features"], file["labels"] = np.ones((20, 8), "f4"), np.arange(20) % 2
    return path


@pytest.mark.parametrize("place", [0, 1])
def test_a_damaged_index_is_reported_by_its_file(tmp_path, place):
    files = [write(tmp_path / name) for name in ("a.h5", "b.h5")]
    files[place].write_bytes(files[place].read_bytes().replace(b"TREE", bytes(4)))
    with pytest.raises(DataError, match=f"{files[place].name}: cannot be read: damaged"):
        nnlo.fit(nn.Linear(8, 2), list(map(str, files)), verbose=False)


@pytest.mark.parametrize(
    ("text", "fault"), [("version https://git-lfs.github.com/spec/v1\nsize 12\n", "git lfs pull"), ("<html>", "")]
)
def test_text_in_a_data_file_is_not_taken_for_a_list(tmp_path, text, fault):
    (tmp_path / "train.h5").write_text(text)
    with pytest.raises(DataError, match=f"train.h5: cannot be read: not an HDF5 file.*{fault}"):
        nnlo.fit(nn.Linear(8, 2), tmp_path / "train.h5", verbose=False)


@pytest.mark.parametrize("kind", ["chunked", "contiguous", "virtual"])
def test_declared_rows_take_no_memory(tmp_path, kind):
    with h5py.File(tmp_path / "a.h5", "w") as file:
        dataset = file.create_dataset("x", (10**9, 8), "f4", chunks=None if kind == "contiguous" else (1, 8))
        if kind != "contiguous":
            dataset[:400] = 1
        if kind == "virtual":
            layout = h5py.VirtualLayout(dataset.shape, "f4")
            layout[:] = h5py.VirtualSource(dataset)
            dataset = file.create_virtual_dataset("virtual", layout)
        tracemalloc.start()
        try:
            found = find_unwritten(dataset), has_empty_rows(dataset, 0)
            _, peak = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
    assert found == ((400 if kind == "chunked" else 0, 0), True)
    assert peak < 500e6


@pytest.mark.parametrize("seed", range(20))
def test_missing_chunks_are_those_that_read_as_zeros(tmp_path, seed):
    is_written = np.random.default_rng(seed).random((5, 2, 2)) < (0.5, 0.9)[seed % 2]
    with h5py.File(tmp_path / "a.h5", "w") as file:
        dataset = file.create_dataset("x", (9, 2, 6), "f4", chunks=(2, 1, 3))
        for row, column, depth in np.argwhere(is_written):
            dataset[2 * row : 2 * row + 2, column, 3 * depth : 3 * depth + 3] = 1
        zeros = np.argwhere(dataset[:] == 0)
        assert find_unwritten(dataset) == (tuple(zeros.min(0)) if len(zeros) else None)
        assert has_empty_rows(dataset, 0) == (not dataset[:].any((1, 2)).all())


@pytest.mark.parametrize("axis", [0, 1])
def test_slices_that_lie_apart_are_not_compared_in_pairs(monkeypatch, axis):
    def cut(start):
        axes = [Runs(start, start + 5), Runs(0, 8)]
        return StoredCells("file", "features", False, Region(axes[::-1] if axis else axes))

    pairs = []
    intersect = sources._intersect
    monkeypatch.setattr(sources, "_intersect", lambda *regions: pairs.append(regions) or intersect(*regions))
    train, val = ([cut(start) for start in range(offset, 2000, 10)] for offset in (0, 5))
    assert not share_cells(train, val)
    assert not pairs
    assert share_cells([*train, cut(1004)], val)
