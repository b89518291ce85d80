"""One writer for a checkpoint folder and for the names of results."""

from __future__ import annotations

import errno
import fcntl
import json
import os
import socket
import threading
from pathlib import Path
from typing import Any

import pytest
import torch

import nnlo
from nnlo.checkpoint.store import CheckpointStore
from nnlo.errors import OptionsError, Superseded
from nnlo.reporting.tracking.outbox import Outbox
from nnlo.runtime import reservation, supervision
from nnlo.runtime.reservation import Reservation
from nnlo.runtime.status import StatusFile, read_status


@pytest.fixture(autouse=True)
def quickly(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reservation, "HEARTBEAT_SECONDS", 0.02)
    monkeypatch.setattr(reservation, "LOCK_SECONDS", 0.0)


def reserve(path: Path, job: str) -> Reservation:
    return Reservation(path, job, "here", "go elsewhere")


def fit(**options: Any) -> Any:
    data = (torch.zeros(20, 2), torch.zeros(20).long())
    return nnlo.fit(torch.nn.Linear(2, 2), data, epochs=3, batch=10, verbose=False, **options)


@pytest.mark.parametrize("has_locks", [True, False])
def test_a_second_job_is_refused_until_the_first_is_dead(
    has_locks: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object) -> None:
        raise OSError(errno.ENOLCK, "no locks")

    if not has_locks:
        monkeypatch.setattr(fcntl, "flock", refuse)
    path = tmp_path / "lock"
    first = reserve(path, "a")
    with pytest.raises(OptionsError, match=r"here: another job is writing there \(process \d+ on .*or go elsewhere"):
        reserve(path, "b")
    first.release()
    reserve(path, "b").release()
    monkeypatch.setattr(reservation, "LEASE_SECONDS", 0.1)
    path.write_text(json.dumps({"job": "killed", "host": "elsewhere", "pid": 1, "beat": 7}))
    reserve(path, "c").release(remove=True)
    assert not path.exists()


@pytest.mark.parametrize(
    ("options", "lock"),
    [({"checkpoint": "."}, "lock"), ({"output": ".", "trial_name": "t", "overwrite": True}, ".nnlo-Linear_t.lock")],
)
def test_a_training_has_the_reservation_while_it_runs(
    options: dict[str, Any], lock: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    refusals = []

    class Intruder(nnlo.Callback):
        changes_training = False

        def on_train_begin(self, logs: Any) -> None:
            with pytest.raises(OptionsError) as raised:
                reserve(Path(lock), "intruder")
            refusals.append(raised.value)

    first = reserve(Path(lock), "first")
    with pytest.raises(OptionsError, match="another job is writing there"):
        fit(**options)
    first.release()
    assert fit(callbacks=[Intruder()], **options)["outcome"] == "done" and len(refusals) == 1
    assert not list(tmp_path.glob(".*"))


def test_a_living_job_of_another_host_keeps_its_lock(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    first = reserve(tmp_path / "lock", "a")
    monkeypatch.setattr("socket.gethostname", lambda: "elsewhere")
    with pytest.raises(OptionsError, match="another job is writing there"):
        reserve(tmp_path / "lock", "b")
    first.release()


def test_a_suspended_job_of_this_host_keeps_its_lock(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reservation, "HEARTBEAT_SECONDS", 60.0)
    monkeypatch.setattr(reservation, "LEASE_SECONDS", 0.0)
    first = reserve(tmp_path / "lock", "a")
    with pytest.raises(OptionsError, match="another job is writing there"):
        reserve(tmp_path / "lock", "b")
    first.release()


def test_the_heartbeat_goes_on_after_a_lost_lock(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    holder = reserve(tmp_path / "lock", "a")
    lost = holder._file
    has_written = threading.Event()
    pwrite = os.pwrite

    def write_unless_lost(file: int, content: bytes, offset: int) -> None:
        if file == lost:
            raise OSError(errno.EIO, "lost lock")
        pwrite(file, content, offset)
        if file == holder._file:
            has_written.set()

    monkeypatch.setattr(os, "pwrite", write_unless_lost)
    assert has_written.wait(10)
    with (tmp_path / "lock").open() as file, pytest.raises(BlockingIOError):
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    holder.release()


def test_a_job_that_was_taken_over_commits_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its successor begins at the last moment: after the first job has made sure that the folder is still its own."""
    folder = tmp_path / "cp"
    monkeypatch.setenv("NNLO_ATTEMPT", f"supervisor-1:{folder}")
    monkeypatch.setattr(supervision, "_start_watching", lambda folder, job: None)  # its thread would outlive the test
    verify = Reservation.verify

    def verify_and_lose(self: Reservation) -> None:
        verify(self)
        if self._path.parent == folder and list(folder.glob(".unfinished-*")):
            reserve(folder / "lock", "supervisor-2").release()
            StatusFile(folder, "supervisor-2").begin()
            CheckpointStore(folder).open()

    monkeypatch.setattr(Reservation, "verify", verify_and_lose)
    with pytest.raises(Superseded, match="another job has taken over"):
        fit(checkpoint=folder, checkpoint_interval=1, restore="auto", output=tmp_path / "out")
    assert sorted(path.name for path in tmp_path.rglob("*")) == ["cp", "lock", "status.json"]
    assert read_status(folder)["state"] == "starting"


def test_the_next_job_removes_only_the_name_locks_of_dead_jobs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(reservation, "LEASE_SECONDS", 0.1)
    here = {"job": "a", "host": socket.gethostname(), "pid": os.getpid()}
    records = {"killed": here, "remote": here | {"host": "elsewhere"}, "suspended": here, "sign": {"job": "a"}}
    for name, record in records.items():
        Path(f".nnlo-{name}.lock").write_text(json.dumps(record))
    outbox = Outbox.create("wandb", None)
    outbox.messages.write_text("unsent")
    for path in (outbox.messages, outbox.folder):
        os.utime(path, (0, 0))
    with open(".nnlo-suspended.lock") as held:
        fcntl.flock(held, fcntl.LOCK_EX)
        fit(output=".", checkpoint=".", overwrite=True)
    assert {path.name for path in tmp_path.glob(".nnlo-*.lock")} == {".nnlo-suspended.lock", ".nnlo-sign.lock"}
    assert outbox.messages.read_text() == "unsent"


@pytest.mark.parametrize("host", ["elsewhere", socket.gethostname()], ids=["remote", "local"])
def test_the_file_of_a_live_job_stays_without_locks(host: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reservation, "take_advisory_lock", lambda file, path: False)
    live = reserve(tmp_path / "lock", "a")
    monkeypatch.setattr(socket, "gethostname", lambda: host)
    reservation.remove_abandoned([tmp_path / "lock"])
    live.release()
    assert (tmp_path / "lock").exists()
