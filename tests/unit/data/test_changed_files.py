"""A call reads what a file holds at its start, although an older reader has it open."""

import os
import time
from dataclasses import replace
from unittest import mock

import h5py
import numpy as np
import pytest
import torch

import nnlo
from nnlo import H5Data
from nnlo.data.hdf5.readers import read_version

OLD = np.arange(16, dtype="f4").reshape(8, 2)
LONGER = np.arange(100, 124, dtype="f4").reshape(12, 2)
UNLIMITED = h5py.h5s.UNLIMITED


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(path, rows):
    with h5py.File(path, "w") as file:
        for name in ("features", "labels"):
            file.create_dataset(name, data=rows, chunks=(4, 2), maxshape=(None, 2))


def edit(path, rows):
    with h5py.File(path, "a") as file:
        for dataset in file.values():
            dataset.resize(len(rows), axis=0)
            dataset[:] = rows


def edit_and_keep_time(path, rows):
    before = os.stat(path)
    edit(path, rows)
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


def rename(path, rows):
    write("new.h5", rows)
    os.replace("new.h5", path)


CHANGES = {
    "edited": (edit, -OLD),
    "same time": (edit_and_keep_time, -OLD),
    "grown": (edit, LONGER),
    "created anew": (write, LONGER),
    "renamed": (rename, LONGER),
}


def link():
    with h5py.File("outer.h5", "w") as file:
        file.update({name: h5py.ExternalLink("a.h5", name) for name in ("features", "labels")})
    return "outer.h5"


def join(is_growing):
    rows = slice(0, UNLIMITED if is_growing else len(OLD))
    with h5py.File("outer.h5", "w") as file:
        for name in ("features", "labels"):
            layout = h5py.VirtualLayout(OLD.shape, "f4", maxshape=(None, 2))
            layout[rows] = h5py.VirtualSource("a.h5", name, OLD.shape, maxshape=(None, 2))[rows]
            file.create_virtual_dataset(name, layout)
    return "outer.h5"


WAYS = {
    "direct": lambda: os.path.abspath("a.h5"),
    "link": link,
    "virtual": lambda: join(is_growing=False),
    "growing": lambda: join(is_growing=True),
}


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("change", CHANGES)
def test_any_reader_gets_the_new_rows(change, way):
    rewrite, rows = CHANGES[change]
    for holds_source, is_same_reader in ((False, False), (False, True), (True, False), (True, True)):
        write("a.h5", OLD)
        path = WAYS[way]()
        older = H5Data(4)
        older.load_data("a.h5" if holds_source else path)
        rewrite("a.h5", rows)
        reader = older if is_same_reader else H5Data(4)
        assert np.array_equal(reader.load_data(path)[0], rows[: len(OLD)] if way == "virtual" else rows)
        older.drop_handles()
        reader.drop_handles()


@pytest.mark.parametrize(
    "read",
    [
        lambda reader: reader.count_file("a.h5"),
        lambda reader: len(reader.read_rows("a.h5", 0, None)[0]),
        lambda reader: len(reader.read_labels("a.h5", [(0, 99)])),
    ],
)
def test_the_methods_of_a_reader_see_a_file_grow(read):
    write("a.h5", OLD)
    reader = H5Data(4)
    assert read(reader) == len(OLD)
    edit("a.h5", LONGER)
    assert read(reader) == len(LONGER)


def test_a_pattern_gets_a_new_source():
    write("part0.h5", OLD)
    with h5py.File("outer.h5", "w") as file:
        for name in (b"features", b"labels"):
            space = h5py.h5s.create_simple(OLD.shape, (UNLIMITED, 2))
            space.select_hyperslab((0, 0), (UNLIMITED, 1), OLD.shape, OLD.shape)
            properties = h5py.h5p.create(h5py.h5p.DATASET_CREATE)
            properties.set_virtual(space, b"part%b.h5", name, h5py.h5s.create_simple(OLD.shape))
            h5py.h5d.create(file.id, name, h5py.h5t.NATIVE_FLOAT, space, properties)
    reader = H5Data(4)
    assert np.array_equal(reader.load_data("outer.h5")[0], OLD)
    write("part1.h5", -OLD)
    assert np.array_equal(reader.load_data("outer.h5")[0], np.concatenate([OLD, -OLD]))


def test_load_data_sees_rows_that_the_script_has_not_flushed():
    write("a.h5", OLD)
    reader = H5Data(4)
    reader.load_data("a.h5")
    with h5py.File("a.h5", "a") as file:
        features = file["features"]
        features[0] = -1
        assert reader.load_data("a.h5")[0][0].tolist() == [-1, -1]


def test_calls_read_the_new_rows():
    def change():
        write("a.h5", OLD)
        older.load_data("a.h5")
        edit("a.h5", LONGER)

    older = H5Data(4)
    model = torch.nn.Linear(2, 2)
    change()
    assert np.array_equal(nnlo.predict(torch.nn.Identity(), "a.h5"), LONGER)
    change()
    assert nnlo.evaluate(model, "a.h5", loss="mse") == pytest.approx(nnlo.evaluate(model, (LONGER, LONGER), loss="mse"))
    change()
    assert nnlo.fit(model, "a.h5", loss="mse", epochs=1, verbose=False)["train_samples"] == len(LONGER)


@pytest.mark.parametrize("way", ["direct", "link"])
def test_a_file_that_has_not_changed_is_not_opened_again(way):
    write("a.h5", OLD)
    path = WAYS[way]()
    readers = [H5Data(4), H5Data(4)]
    with mock.patch.object(h5py.h5f, "open", wraps=h5py.h5f.open) as opened:
        for reader in readers * 3:
            reader.load_data(path)
    assert opened.call_count == len(readers)


def test_a_file_that_was_removed_is_read_on():
    write("a.h5", OLD)
    reader = H5Data(4)
    reader.load_data("a.h5")
    os.remove("a.h5")
    assert np.array_equal(reader.load_data("a.h5")[0], OLD)


def test_a_fork_closes_the_handles_that_it_has_inherited():
    write("a.h5", OLD)
    older = H5Data(4)
    older.load_data("a.h5")
    edit("a.h5", -OLD)
    child = os.fork()
    if child == 0:
        is_current = False
        try:
            is_current = np.array_equal(H5Data(4).load_data("a.h5")[0], -OLD)
        finally:
            os._exit(0 if is_current else 1)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0


@pytest.mark.parametrize(
    ("changed_ms", "now_ms", "waits", "is_trusted"),
    [(5001, 5004, [0.007], True), (5001, 5020, [], True), (5000, 5900, [], False), (5000, 8000, [], True)],
)
def test_a_write_within_one_tick_of_the_file_system_is_not_missed(changed_ms, now_ms, waits, is_trusted):
    version = replace(read_version(os.curdir), changed_ns=changed_ms * 10**6)
    with mock.patch.object(time, "time_ns", return_value=now_ms * 10**6), mock.patch.object(time, "sleep") as sleep:
        assert (version.settle() == version) == is_trusted
    assert [call.args[0] for call in sleep.call_args_list] == waits
