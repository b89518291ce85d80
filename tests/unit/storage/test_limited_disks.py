"""Shares and buckets that lack some calls, and what killed processes leave on a disk."""

import errno
import fcntl
import os
import socket
import stat
from pathlib import Path

import psutil
import pytest
import torch
from safetensors.torch import load_file

import nnlo
from nnlo.checkpoint.store import find_latest_checkpoint
from nnlo.errors import OptionsError
from nnlo.io_errors import fsync_path
from nnlo.runtime import reservation
from nnlo.runtime.status import read_json, read_status
from nnlo.storage.io import weights
from nnlo.storage.io.atomic import temporary_path, try_overwrite
from nnlo.storage.io.files import check_writable, write_history
from nnlo.storage.serialize import read_outline, read_tree, write_tree


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def refuse(code):
    def call(*args, **kwargs):
        raise OSError(code, os.strerror(code))

    return call


def fit(epochs=1, **options):
    model = torch.nn.Linear(2, 2)
    nnlo.fit(model, (torch.ones(8, 2), torch.arange(8) % 2), epochs=epochs, output=".", verbose=False, **options)
    return model


@pytest.mark.parametrize("syncs_files", [True, False])
def test_a_disk_without_chmod_and_fsync(syncs_files, monkeypatch):
    def fsync(descriptor):
        if not syncs_files or stat.S_ISDIR(os.fstat(descriptor).st_mode):
            refuse(errno.EINVAL)()

    monkeypatch.setattr(os, "chmod", refuse(errno.EPERM))
    monkeypatch.setattr(os, "fsync", fsync)
    model = fit(trial_name="a", checkpoint="cp")
    assert torch.equal(load_file("Linear_a_weights.safetensors")["weight"], model.weight)
    assert find_latest_checkpoint(Path("cp"))
    assert read_status(Path("cp"))["state"] == "done"


def test_a_sync_that_loses_data_is_an_error(monkeypatch):
    monkeypatch.setattr(os, "fsync", refuse(errno.EIO))
    with pytest.raises(OSError, match="Input/output"):
        fsync_path(Path())


def test_mandatory_locks_hide_no_heartbeat_and_admit_no_second_job(monkeypatch):
    def open_unless_locked(path, mode):
        with open(path) as probe:
            try:
                fcntl.flock(probe, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except BlockingIOError:
                refuse(errno.EACCES)()
        return open(path, mode)

    with monkeypatch.context() as patch:
        patch.setattr(Path, "open", lambda path, mode, **_: open_unless_locked(path, mode))
        patch.setattr(reservation, "HEARTBEAT_SECONDS", 0.02)
        patch.setattr(reservation, "LOCK_SECONDS", 0.0)
        first = reservation.Reservation(Path("lock"), "a", "here", "leave")
        assert read_json(Path("lock"))["job"] == "a"
        with pytest.raises(OptionsError, match="another job is writing"):
            reservation.Reservation(Path("lock"), "b", "here", "leave")
        first.verify()
        first.release()


def test_the_check_finds_a_disk_that_cannot_rename(monkeypatch):
    monkeypatch.setattr(os, "replace", refuse(errno.ENOSYS))
    with pytest.raises(OptionsError, match="--output: cannot write there"):
        check_writable(Path(), [], False, "--output", "")
    assert not os.listdir()


@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EIO])
def test_an_earlier_result_stays_without_a_successor(code, monkeypatch):
    path = Path("history.json")
    path.write_text("earlier")
    monkeypatch.setattr(os, "fsync", refuse(code))
    assert try_overwrite(lambda: write_history(path, {}))
    assert path.read_text() == "earlier"


def test_an_earlier_result_is_rescued_from_a_disk_that_stays_full(tmp_path, monkeypatch):
    path = Path("history.json")
    path.write_text("earlier")
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    monkeypatch.setattr(os, "replace", refuse(errno.EDQUOT))
    assert try_overwrite(lambda: write_history(path, {}))
    assert next(tmp_path.glob("nnlo-*/history.json")).read_text() == "earlier"


@pytest.mark.parametrize("name", [None, "a"])
def test_a_restart_removes_what_its_job_on_another_host_has_left(name, monkeypatch):
    fit(trial_name=name, checkpoint="cp")
    with monkeypatch.context() as patch:
        patch.setattr(socket, "gethostname", lambda: "elsewhere")
        temporary_path(next(Path().glob("*_weights.pt"))).touch()
        foreign = temporary_path(Path("Linear_b_weights.pt"))
        foreign.touch()
    fit(epochs=2, trial_name=name, checkpoint="cp", restore="auto")
    assert list(Path().glob(".*")) == [foreign]


@pytest.mark.parametrize("lives", [False, True])
def test_the_temporary_file_of_safetensors_goes_once_its_process_is_dead(lives, monkeypatch):
    def restart_meanwhile(tensors, path, metadata):
        path.with_name(".tmp123").touch()
        check_writable(Path(), [], False, "--output", "")
        assert bool(list(Path().rglob(".tmp123"))) == lives
        raise SystemExit

    monkeypatch.setattr(psutil, "pid_exists", lambda pid: lives)
    monkeypatch.setattr(weights, "save_file", restart_meanwhile)
    with pytest.raises(SystemExit):
        weights.save_safetensors({}, temporary_path(Path("a.safetensors")))


@pytest.mark.slow
def test_a_header_above_100_megabytes_is_read():
    tree = {"history": "x" * 100_000_001}
    write_tree(Path("state"), tree)
    assert all(read(Path("state")) == tree for read in (read_tree, read_outline))
    os.remove("state")
