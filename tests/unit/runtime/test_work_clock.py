"""The time that a worker needs for an update."""

from __future__ import annotations

import pytest

from nnlo.runtime.clock import WorkClock


@pytest.mark.parametrize(("shares_cores", "expected"), [(False, 3.0), (True, 1.0)])
def test_waiting_for_a_shared_core_does_not_count(shares_cores, expected, tmp_path, monkeypatch) -> None:
    statistics = tmp_path / "schedstat"
    monkeypatch.setattr("nnlo.runtime.clock._SCHEDULER_STATISTICS", statistics)
    times = []

    def advance(now: float, waited: int) -> None:
        times.append(now)
        statistics.write_text(f"7 {waited * 10**9} 1\n")

    advance(0.0, 0)
    clock = WorkClock(lambda: times[-1], shares_cores)
    advance(10.0, 5)
    began = clock.now()
    advance(13.0, 7)
    assert clock.now() - began == pytest.approx(expected)
