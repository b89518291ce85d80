"""What the doctor says of disks: locks that are held, filters that are missing, no room."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections import namedtuple
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import h5py
import numpy as np
import pytest

from nnlo.doctor import files
from nnlo.doctor.verdict import FAIL, OK, WARN

HOLDER = (
    "import h5py, sys; file = h5py.File(sys.argv[1], 'a', locking=True); print('open', flush=True); sys.stdin.read()"
)


@pytest.fixture
def data(tmp_path: Path) -> Path:
    with h5py.File(tmp_path / "x.h5", "w") as file:
        file.create_dataset("features", data=np.zeros((20, 8)), compression="gzip", shuffle=True)
        file["labels"] = np.zeros(20)
    (tmp_path / "train.list").write_text("x.h5\n")
    return tmp_path


@contextmanager
def held_open(path: Path) -> Iterator[int]:
    """Another process writes that file meanwhile; its id."""
    command = [sys.executable, "-c", HOLDER, str(path)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == b"open\n"
        yield process.pid
        process.communicate()


@pytest.mark.parametrize("name", ["x.h5", "train.list"])
def test_a_file_that_another_process_has_locked(data: Path, name: str) -> None:
    with held_open(data / "x.h5") as pid:
        told = files.check_locks(data / name)
    assert told.status == FAIL
    assert told.found == f"{data / 'x.h5'} is locked, open for writing in process {pid}"
    assert told.fix == "wait until that process has closed the file, or end it"
    assert files.check_locks(data / name).status == OK


def test_a_disk_without_locks(data: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def none(*_: object) -> None:
        raise OSError(37, "No locks available")

    monkeypatch.setattr(files.fcntl, "flock", none)
    told = files.check_locks(data)
    assert told.status == WARN and "No locks available" in told.found and "HDF5_USE_FILE_LOCKING=FALSE" in told.fix


@pytest.mark.parametrize(
    ("installed", "fix"),
    [(False, "pip install hdf5plugin"), (True, "name the folder of its plugin in HDF5_PLUGIN_PATH")],
)
def test_a_filter_that_is_missing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, installed: bool, fix: str) -> None:
    if installed:
        pytest.importorskip("hdf5plugin")
    else:
        monkeypatch.setitem(sys.modules, "hdf5plugin", None)
    path = tmp_path / "x.h5"
    with h5py.File(path, "w") as file:
        made = h5py.h5p.create(h5py.h5p.DATASET_CREATE)
        made.set_chunk((4, 8))
        made.set_filter(305, h5py.h5z.FLAG_OPTIONAL)
        space = h5py.h5s.create_simple((20, 8))
        group = file.create_group("deep")
        h5py.h5d.create(group.id, b"features", h5py.h5t.NATIVE_FLOAT, space, dcpl=made)
    told = files.check_filters(path)
    assert told.status == FAIL and told.fix == fix
    assert told.found == f"{path}: 'deep/features' needs the HDF5 filter 305 ()"


def test_filters_that_are_here(data: Path) -> None:
    assert files.check_filters(data / "train.list").found == "all that 1 of 1 files need: gzip, shuffle"
    assert files.check_filters(data).found == "all that 1 of 1 files need: gzip, shuffle"
    (data / "empty").mkdir()
    assert files.check_filters(data / "empty").found.startswith("gzip, shuffle")


def test_a_full_disk(tmp_path: Path) -> None:
    small = tmp_path / "small"
    small.mkdir()
    if os.geteuid() or subprocess.run(["mount", "-t", "tmpfs", "-o", "size=512k", "tmpfs", small]).returncode:
        pytest.skip("only root mounts a small disk")
    try:
        told = files.check_free_space(small / "runs" / "first")
    finally:
        subprocess.run(["umount", small], check=True)
    assert told.status == FAIL and told.fix == "name a folder with room in --output, or make some"
    assert told.found == f"{small}/runs/first cannot be written into (No space left on device)"


@pytest.mark.parametrize(
    ("free", "status", "said"), [(99 << 20, FAIL, "99 MiB free, less than 100"), (5 << 30, OK, "5.0 GiB")]
)
def test_little_room(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, free: int, status: str, said: str) -> None:
    usage = namedtuple("usage", "total used free")
    monkeypatch.setattr(shutil, "disk_usage", lambda path: usage(1 << 40, 0, free))
    told = files.check_free_space(tmp_path)
    assert told.status == status and said in told.found
    assert not list(tmp_path.iterdir())
