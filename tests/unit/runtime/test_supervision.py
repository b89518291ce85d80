"""How a job without the supervisor's variables finds the supervisor and its request in the checkpoint folder."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from nnlo.runtime import reservation, supervision
from nnlo.runtime.reservation import LOCK_FILE, Reservation
from nnlo.runtime.status import StatusFile, supervised_status
from nnlo.runtime.supervision import SUPERVISOR_FILE, find_supervisor, is_save_requested, join_attempt
from nnlo.training.signals import SignalCatcher

REQUEST = {"attempt": "boss-1", "save": True}


@pytest.fixture(autouse=True)
def attempt(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("NNLO_ATTEMPT", "")
    monkeypatch.setattr(reservation, "HEARTBEAT_SECONDS", 0.02)
    StatusFile(tmp_path, "boss-1").begin()
    (tmp_path / SUPERVISOR_FILE).write_text(json.dumps({"job": "boss", **REQUEST}))


@pytest.fixture
def supervisor(tmp_path: Path) -> Iterator[None]:
    held = Reservation(tmp_path / SUPERVISOR_FILE, "boss", "", "")
    held.progress = REQUEST.copy
    yield
    held.release()


@pytest.mark.usefixtures("supervisor")
def test_a_request_counts_as_a_signal(tmp_path: Path) -> None:
    find_supervisor(tmp_path)
    with SignalCatcher() as signals:
        assert signals.caught == "nnlo supervise"


@pytest.mark.usefixtures("supervisor")
def test_another_job_does_not_join_a_running_attempt(tmp_path: Path) -> None:
    (tmp_path / LOCK_FILE).write_text(json.dumps({"job": "boss-1", "beat": 1}))
    find_supervisor(tmp_path)
    assert supervised_status() is None


def test_the_request_of_a_dead_supervisor_is_ignored(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(supervision, "LEASE_SECONDS", 0.1)
    find_supervisor(tmp_path)
    assert not is_save_requested()


def test_a_request_to_an_earlier_attempt_is_ignored(tmp_path: Path) -> None:
    join_attempt(tmp_path, "boss-2")
    assert not is_save_requested()
