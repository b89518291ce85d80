"""When an attempt has stalled, on a clock that the test sets."""

from __future__ import annotations

import json
import os
from pathlib import Path
from unittest import mock

import pytest

from nnlo.runtime.reservation import LOCK_FILE
from nnlo.supervisor import attempt


@pytest.mark.parametrize(
    ("beats", "expected"),
    [
        pytest.param([1, 2, 3, 4], [False, False, False, False], id="goes on"),
        pytest.param([1, 2, 2, 2], [False, False, False, True], id="stops"),
    ],
)
def test_the_stall_timeout_counts_from_the_last_heartbeat(
    beats: list[int], expected: list[bool], tmp_path: Path
) -> None:
    found = []
    with mock.patch.object(attempt, "time") as clock:
        clock.monotonic.return_value = 0
        job = attempt.Attempt(["true"], "job-1", tmp_path)
        assert job.wait(60) == 0
        for beat in beats:
            for _ in range(40):
                clock.monotonic.return_value += 1
                job.wait(0)
            (tmp_path / LOCK_FILE).write_text(json.dumps({"job": "job-1", "beat": beat}))
            found.append(job.has_stalled(stall_timeout=60))
    assert found == expected


def beat_once(job: attempt.Attempt, folder: Path, samples: int = 0) -> None:
    (folder / LOCK_FILE).write_text(json.dumps({"job": "job-1", "beat": job.seconds, "samples": samples}))
    job.read_heartbeat()


def test_a_suspension_of_the_supervisor_is_no_stall(tmp_path: Path) -> None:
    with mock.patch.object(attempt, "time") as clock:
        clock.monotonic.return_value = 0
        job = attempt.Attempt(["true"], "job-1", tmp_path)
        beat_once(job, tmp_path)
        clock.monotonic.return_value = 3600
        job.wait(60)
        assert not job.has_stalled(stall_timeout=60)


@pytest.mark.parametrize(("ranks", "has_stalled"), [(1, False), (2, True)])
def test_a_job_is_suspended_if_all_its_ranks_are_stopped(ranks: int, has_stalled: bool, tmp_path: Path) -> None:
    job = attempt.Attempt(["env", "-i", f"PMI_SIZE={ranks}", "sh", "-c", "kill -STOP $$"], "job-1", tmp_path)
    try:
        os.waitid(os.P_ALL, 0, os.WSTOPPED)
        beat_once(job, tmp_path)
        job.seconds += 3600
        assert job.has_stalled(stall_timeout=60) == has_stalled
    finally:
        job.kill()


@pytest.mark.parametrize(("step", "wait", "expected"), [(1, 14, False), (1, 16, True), (60, 200, False)])
def test_a_standstill_is_measured_by_earlier_steps(step: int, wait: int, expected: bool, tmp_path: Path) -> None:
    job = attempt.Attempt(["true"], "job-1", tmp_path)
    job.wait(60)
    for seconds, samples in [(0, 0), (step, 8), (wait, 8)]:
        job.seconds += seconds
        beat_once(job, tmp_path, samples)
    assert job.stands_still(timeout=3) == expected
