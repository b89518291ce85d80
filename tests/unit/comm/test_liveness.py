"""Lost ranks are reported once, and without fault tolerance no rank waits for ever."""

from __future__ import annotations

import os

import pytest

from nnlo.comm.liveness import GRACE, INTERVAL, LivenessMonitor
from nnlo.comm.mpi.progress import MpiRequest, ProgressEngine
from nnlo.errors import LauncherLost, StrandedError
from tests.support.dead_ranks import Failed, Known


class Clock:
    """Moved by hand."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now = 100.0
        monkeypatch.setattr("nnlo.comm.liveness.running_time", lambda: self.now)


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    return Clock(monkeypatch)


def test_each_lost_rank_is_reported_once(clock: Clock) -> None:
    known, told = Known(), list[int]()
    liveness = LivenessMonitor(known, told.append)
    liveness.check()
    known.dead = [3, 5]
    liveness.check()
    assert told == [] and known.asked == 1, "MPI is not asked all the time"
    clock.now += INTERVAL
    liveness.check()
    liveness.on_disconnect(5)
    liveness.on_disconnect(7)
    assert told == [3, 5, 7] and liveness.lost == {3, 5, 7}
    assert not liveness.poll_failures()
    known.dead = [3, 5, 8]
    assert liveness.poll_failures() and told[-1] == 8


def test_without_fault_tolerance_the_launcher_gets_a_grace_period(clock: Clock) -> None:
    told: list[int] = []
    liveness = LivenessMonitor(None, told.append)
    liveness.on_disconnect(2)
    clock.now += GRACE - 1
    liveness.check()
    clock.now += 2
    with pytest.raises(StrandedError, match="rank 2 is lost: its process has ended"):
        liveness.check()
    assert told == [] and liveness.errors == ()


def test_a_rank_whose_launcher_is_gone_ends(clock: Clock, monkeypatch: pytest.MonkeyPatch) -> None:
    liveness = LivenessMonitor(None, print)
    liveness.check()
    monkeypatch.setattr(os, "getppid", lambda: 1)
    liveness.check()
    clock.now += INTERVAL
    with pytest.raises(LauncherLost, match="launcher"):
        liveness.check()


class Comm:
    size = 2


@pytest.mark.parametrize("known", [[], [1]])
def test_a_request_that_fails_after_a_loss_is_complete(known: list[int]) -> None:
    failures = Known()
    engine = ProgressEngine(None, Comm(), failures)
    failures.dead = known
    engine.liveness.poll_failures()
    message = engine.begin(MpiRequest(Failed()))
    if not known:
        with pytest.raises(ValueError):
            engine.progress()
        return
    engine.progress()
    assert not message.ready
    engine.progress()
    assert message.ready and engine.requests == []
