"""When an attempt has stalled, on a clock that the test sets."""

from __future__ import annotations

import json
import os
from pathlib import Path
from unittest import mock

import pytest

from nnlo.runtime.reservation import LOCK_FILE
from nnlo.supervisor import attempt


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> mock.Mock:
    running_time = mock.Mock(return_value=0)
    monkeypatch.setattr(attempt, "running_time", running_time)
    return running_time


@pytest.mark.parametrize(
    ("beats", "expected"),
    [
        pytest.param([1, 2, 3, 4], [False, False, False, False], id="goes on"),
        pytest.param([1, 2, 2, 2], [False, False, False, True], id="stops"),
    ],
)
def test_the_stall_timeout_counts_from_the_last_heartbeat(
    beats: list[int], expected: list[bool], tmp_path: Path, clock: mock.Mock
) -> None:
    found = []
    job = attempt.Attempt(["true"], "job-1", tmp_path)
    assert job.wait(60) == 0
    for beat in beats:
        clock.return_value += 40
        (tmp_path / LOCK_FILE).write_text(json.dumps({"job": "job-1", "beat": beat}))
        found.append(job.has_stalled(stall_timeout=60))
    assert found == expected


def beat_once(job: attempt.Attempt, folder: Path, samples: int = 0) -> None:
    (folder / LOCK_FILE).write_text(json.dumps({"job": "job-1", "beat": 1, "samples": samples}))
    job.read_heartbeat()


@pytest.mark.parametrize(("ranks", "has_stalled"), [(1, False), (2, True)])
def test_a_job_is_suspended_if_all_its_ranks_are_stopped(
    ranks: int, has_stalled: bool, tmp_path: Path, clock: mock.Mock
) -> None:
    job = attempt.Attempt(["env", "-i", f"PMI_SIZE={ranks}", "sh", "-c", "kill -STOP $$"], "job-1", tmp_path)
    try:
        os.waitid(os.P_ALL, 0, os.WSTOPPED)
        beat_once(job, tmp_path)
        clock.return_value += 3600
        assert job.has_stalled(stall_timeout=60) == has_stalled
    finally:
        job.kill()


@pytest.mark.parametrize(
    ("step", "wait", "host_lives", "expected"),
    [(1, 29, True, False), (1, 31, True, True), (60, 500, True, False), (1, 4, False, True), (60, 50, False, False)],
)
def test_a_standstill_is_measured_by_earlier_steps(
    step: int, wait: int, host_lives: bool, expected: bool, tmp_path: Path, clock: mock.Mock
) -> None:
    job = attempt.Attempt(["true"], "job-1", tmp_path)
    job.wait(60)
    for seconds, samples in [(0, 0), (step, 8), (wait, 8)]:
        clock.return_value += seconds
        beat_once(job, tmp_path, samples)
        (tmp_path / "heartbeats" / "job-1" / "b").write_text(str(clock() if host_lives else 0))
        job.read_host_heartbeats()
    assert job.stands_still(timeout=3) == expected


def test_a_long_step_is_no_standstill(tmp_path: Path, clock: mock.Mock) -> None:
    job = attempt.Attempt(["true"], "job-1", tmp_path)
    job.wait(60)
    for count in (1, 2):
        record = {"job": "job-1", "beat": count, "samples": 8, "worker_heartbeats": count}
        (tmp_path / LOCK_FILE).write_text(json.dumps(record))
        job.read_heartbeat()
        clock.return_value += 20
        assert not job.stands_still(timeout=3)
    clock.return_value += 200
    assert job.stands_still(timeout=3)
