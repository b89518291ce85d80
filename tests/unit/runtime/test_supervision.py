"""How a job without the supervisor's variables finds the supervisor and its request in the checkpoint folder."""

from __future__ import annotations

import json
import os
import socket
import time
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import pytest

from nnlo.runtime import reservation, supervision
from nnlo.runtime.reservation import LOCK_FILE, Reservation
from nnlo.runtime.status import StatusFile, supervised_status
from nnlo.runtime.supervision import SUPERVISOR_FILE, HostLease, find_supervisor, is_save_requested, join_attempt
from nnlo.training.signals import SignalCatcher

REQUEST = {"attempt": "boss-1", "save": True}


@pytest.fixture(autouse=True)
def attempt(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("NNLO_ATTEMPT", "")
    monkeypatch.setattr(reservation, "HEARTBEAT_SECONDS", 0.02)
    monkeypatch.setattr(supervision, "threading", mock.Mock())  # its thread would outlive the test
    monkeypatch.setattr(socket, "gethostname", lambda: f"{tmp_path.name}-{os.getpid()}")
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
    supervision.watch_supervisor()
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
    supervision.watch_supervisor()
    assert not is_save_requested()


def test_a_request_to_an_earlier_attempt_is_ignored(tmp_path: Path) -> None:
    join_attempt(tmp_path, "boss-2")
    supervision.watch_supervisor()
    assert not is_save_requested()


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> mock.Mock:
    monotonic = mock.Mock(return_value=0)
    monkeypatch.setattr(supervision, "time", mock.Mock(monotonic=monotonic, sleep=time.sleep))
    return monotonic


@pytest.fixture
def leases(tmp_path: Path) -> Iterator[list[HostLease]]:
    """Those of three ranks of a host, of which the last is preferred."""
    made = [HostLease(str(tmp_path), is_preferred) for is_preferred in (False, False, True)]
    yield made
    for lease in made:
        lease.close()


def test_another_rank_beats_once_the_polling_rank_has_died(tmp_path: Path, leases: list[HostLease]) -> None:
    beats = tmp_path / "heartbeats" / "boss-2"
    beats.mkdir(parents=True)
    assert leases[0].renew()
    supervision._poll(tmp_path, "boss-2", leases[1])
    assert not list(beats.iterdir())
    leases[0].close()
    supervision._poll(tmp_path, "boss-2", leases[1])
    assert (beats / socket.gethostname()).read_bytes()


def test_a_rank_that_hangs_loses_the_lease(leases: list[HostLease], clock: mock.Mock) -> None:
    assert leases[0].renew()
    clock.return_value = 2
    assert not leases[1].renew()
    clock.return_value = 3
    assert leases[1].renew() and not leases[0].renew()


def test_the_preferred_rank_takes_the_lease_over(leases: list[HostLease], clock: mock.Mock) -> None:
    holders = []
    for second in range(6):
        clock.return_value = second
        holders.append([rank for rank, lease in enumerate(leases) if lease.renew()])
    assert holders == [[0], [0], [0], [2], [2], [2]]


def test_the_other_ranks_read_a_request_once_the_polling_rank_has(tmp_path: Path, leases: list[HostLease]) -> None:
    join_attempt(tmp_path, "boss-1")
    assert leases[0].renew()
    supervision._poll(tmp_path, "boss-1", leases[1])
    assert not is_save_requested()
    with mock.patch.object(supervision, "_requests", set()):  # as in another process
        supervision._poll(tmp_path, "boss-1", leases[0])
    supervision._poll(tmp_path, "boss-1", leases[1])
    assert is_save_requested()
