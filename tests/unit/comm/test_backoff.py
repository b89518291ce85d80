"""The sleeps of a rank that polls: short at first, and never long compared with the wait so far."""

from __future__ import annotations

from concurrent.futures import Future
from types import SimpleNamespace

import pytest

from nnlo.comm import backoff
from nnlo.comm.backoff import Backoff
from nnlo.comm.mpi.progress import ProgressEngine


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """The seconds that time.perf_counter returns, in a list that can be changed."""
    now = [50.0]
    monkeypatch.setattr(backoff.time, "perf_counter", lambda: now[0])
    return now


def test_sleeps_are_at_most_a_hundredth_of_the_wait_after_the_first_millisecond(clock: list[float]) -> None:
    waiting, polls = Backoff(spin=False), 0
    assert waiting.seconds() == 0.0
    clock[0] += 1e-4
    while (waited := clock[0] - 50.0) < 10.0:
        pause = waiting.seconds()
        assert 0 < pause <= min(max(1e-3, 0.01 * waited), 0.01) * 1.001
        clock[0] += pause
        polls += 1
    assert polls < 1500  # with pauses of a millisecond, there would be 10,000


def test_an_alert_rank_spins_for_half_a_millisecond_and_then_sleeps_a_hundredth_of_the_wait(clock: list[float]) -> None:
    waiting, polls = Backoff(spin=False, alert=True), 0
    clock[0] += 490e-6
    assert waiting.seconds() == 0.0
    clock[0] += 20e-6
    while (waited := clock[0] - 50.0) < 10.0:
        pause = waiting.seconds()
        assert 0 < pause <= min(max(20e-6, 0.01 * waited), 0.01) * 1.001
        clock[0] += pause
        polls += 1
    assert polls < 2000


def test_a_rank_spins_only_while_nothing_else_needs_its_core(
    clock: list[float], monkeypatch: pytest.MonkeyPatch
) -> None:
    def probe(rank: int) -> None:
        clock[0] += 50e-6

    def short_wait() -> set[str]:
        done: set[str] = set()
        monkeypatch.setattr("time.sleep", lambda seconds: done.add("sleeps"))
        monkeypatch.setattr("os.sched_yield", lambda: done.add("yields"))
        engine.wait([], engine.clock() + 400e-6, spin=False)
        return done

    monkeypatch.setattr("nnlo.comm.mpi.progress.running_time", lambda: clock[0])
    engine, validation = ProgressEngine(None, SimpleNamespace(rank=0, Iprobe=probe)), Future()
    assert short_wait() == {"sleeps"}
    engine.has_own_core = True
    assert short_wait() == {"yields"}
    engine.expect(validation)
    assert short_wait() == {"sleeps"}
    validation.set_result(None)
    assert short_wait() == {"yields"}


def test_a_spinning_rank_never_sleeps(clock: list[float]) -> None:
    waiting = Backoff(spin=True)
    clock[0] += 10.0
    assert [waiting.seconds() for _ in range(3)] == [0.0] * 3


@pytest.mark.parametrize("moves", [False, True])
def test_sleeps_shrink_only_while_a_long_message_moves(clock: list[float], monkeypatch, moves: bool) -> None:
    monkeypatch.setattr(backoff.time, "thread_time", lambda: clock[0])
    waiting, costs = Backoff(spin=False), []

    def poll_for(rounds: int, cost: float) -> float:
        def test() -> None:
            costs.append(cost)
            clock[0] += cost

        for _ in range(rounds):
            waiting.poll(test, 1 << 20)
            pause = waiting.seconds()
            clock[0] += pause
        return pause

    assert poll_for(500, 1e-6) == 0.01
    assert len(costs) == 500 * backoff.BURST_POLLS
    assert poll_for(8, 5e-6 if moves else 2e-6) == (backoff.FIRST_SLEEP if moves else 0.01)
