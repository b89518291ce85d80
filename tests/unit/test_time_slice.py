"""Workers that share a core ask for turns that are as long as their batches."""

from __future__ import annotations

import os
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import accumulate

import pytest

from nnlo.roles.time_slice import TimeSlice, ask_for
from tests.slices import own_slice


@pytest.mark.parametrize(
    ("shares", "batches", "expected"),
    [
        (True, [5.0], None),
        (True, [5.0, 0.02], 0.02),
        (True, [5.0, 0.02, 0.03, 0.05, 5.0], 0.04),
        (True, [5.0, 0.02, 0.001, 0.001], None),
        (True, [5.0, 5.0], 0.1),
        (False, [5.0, 0.02], None),
    ],
)
def test_turns_follow_the_batches(
    shares: bool, batches: list[float], expected: float | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    default, turns = own_slice(), TimeSlice(shares)
    for used in accumulate(batches):
        monkeypatch.setattr(time, "thread_time", lambda used=used: used)
        turns.count()
    found = own_slice()
    turns.close()
    assert found == (expected or default) and own_slice() == default


def test_niceness_and_policy_stay() -> None:
    def niced() -> tuple[float, int, int]:
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
        os.setpriority(os.PRIO_PROCESS, 0, 19)
        ask_for(0.02)
        return own_slice(), os.getpriority(os.PRIO_PROCESS, 0), os.sched_getscheduler(0)

    with ThreadPoolExecutor(1) as thread:
        assert thread.submit(niced).result() == (0.02, 19, os.SCHED_BATCH)
