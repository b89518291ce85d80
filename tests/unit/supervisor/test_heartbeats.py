"""When an attempt has stalled, on a clock that the test sets."""

from __future__ import annotations

import json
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
            clock.monotonic.return_value += 40
            (tmp_path / LOCK_FILE).write_text(json.dumps({"job": "job-1", "beat": beat}))
            found.append(job.has_stalled(stall_timeout=60))
    assert found == expected
