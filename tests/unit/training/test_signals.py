"""Preemption signals: the first one is caught, its copies do nothing, and a second Ctrl-C ends the process."""

from __future__ import annotations

import os
import select
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable
from functools import partial
from itertools import product
from types import SimpleNamespace
from typing import Any

import pytest

from nnlo.errors import Preempted
from nnlo.supervisor.restarts import SuperviseOptions, Supervisor
from nnlo.training.signals import COPY_SECONDS, PREEMPTION_SIGNALS, SignalCatcher

SECONDS = 20
NAMES = {signal.SIGUSR1: "SIGUSR1", signal.SIGTERM: "SIGTERM", signal.SIGINT: "SIGINT"}


def begin(body: Callable[[], object]) -> int:
    """A child that leaves with 0 after `body`, with 1 where that fails; it ignores nothing, whoever started it."""
    child = os.fork()
    if child == 0:
        code = 1
        try:
            for one in PREEMPTION_SIGNALS:
                signal.signal(one, signal.SIG_DFL)
            body()
            code = 0
        except BaseException:
            traceback.print_exc()
            sys.stderr.flush()
        finally:
            os._exit(code)
    return child


def left_with(child: int) -> int:
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])


def handlers() -> list[Any]:
    return [signal.getsignal(one) for one in PREEMPTION_SIGNALS]


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """The time of the handlers, which passes only as a test sets `now`."""
    fake = SimpleNamespace(now=1000.0, monotonic=lambda: fake.now)
    monkeypatch.setattr("nnlo.training.signals.time", fake)
    monkeypatch.setattr("nnlo.supervisor.restarts.time", fake)
    return fake


def test_those_that_are_watched() -> None:
    assert set(PREEMPTION_SIGNALS) == set(NAMES)


@pytest.mark.parametrize("first", PREEMPTION_SIGNALS)
def test_the_first_is_noted_by_its_name(first: signal.Signals) -> None:
    def body() -> None:
        with SignalCatcher() as signals:
            assert signals.caught is None
            signal.raise_signal(first)
            assert signals.caught == NAMES[first]
        assert signals.caught == NAMES[first]

    assert left_with(begin(body)) == 0


@pytest.mark.parametrize(("first", "second"), list(product(PREEMPTION_SIGNALS, PREEMPTION_SIGNALS)))
def test_copies_are_one_request(first: signal.Signals, second: signal.Signals, clock: SimpleNamespace) -> None:
    def body() -> None:
        with SignalCatcher() as signals:
            signal.raise_signal(first)
            for seconds in (0, 0.05) if second == signal.SIGINT else (0, 0.05, 3, 600):
                clock.now += seconds
                signal.raise_signal(second)
            assert signals.caught == NAMES[first]

    assert left_with(begin(body)) == 0


@pytest.mark.parametrize("first", PREEMPTION_SIGNALS)
@pytest.mark.parametrize(
    ("ranks", "seconds", "code"), [(1, 0.15, -signal.SIGINT), (2, 0.9, 0), (2, 1.1, -signal.SIGINT)]
)
def test_a_second_ctrl_c_ends_the_process(
    first: signal.Signals, ranks: int, seconds: float, code: int, clock: SimpleNamespace
) -> None:
    def body() -> None:
        os.environ["PMI_SIZE"] = str(ranks)
        with SignalCatcher():
            signal.raise_signal(first)
            clock.now += seconds
            signal.raise_signal(signal.SIGINT)

    assert left_with(begin(body)) == code


@pytest.mark.parametrize(("second", "is_urgent"), [(signal.SIGTERM, False), (signal.SIGINT, True)])
def test_only_a_second_ctrl_c_makes_the_supervisor_give_up_the_checkpoint(
    second: signal.Signals, is_urgent: bool, clock: SimpleNamespace, tmp_path: Any
) -> None:
    supervisor = Supervisor(SuperviseOptions(), tmp_path, ["true"])
    supervisor._on_signal(second, None)
    supervisor._on_signal(second, None)
    assert not supervisor._is_urgent
    clock.now += 3
    supervisor._on_signal(second, None)
    assert supervisor._is_urgent == is_urgent


@pytest.mark.parametrize("number", PREEMPTION_SIGNALS)
def test_from_another_process(number: signal.Signals) -> None:
    out, into = os.pipe()

    def body() -> None:
        with SignalCatcher() as signals:
            os.write(into, b"ready\n")
            while signals.caught is None:
                time.sleep(0.01)
            time.sleep(0.2)  # as long as a user takes to press Ctrl-C again
            os.write(into, f"{signals.caught}\n".encode())
            time.sleep(SECONDS)

    child = begin(body)
    try:
        assert line_of(out) == "ready"
        os.kill(child, number)
        assert line_of(out) == NAMES[number]
        os.kill(child, signal.SIGINT)
        assert left_with(child) == -signal.SIGINT
    finally:
        os.close(out)
        os.close(into)


def line_of(descriptor: int) -> str:
    assert select.select([descriptor], [], [], SECONDS)[0], "nothing was said"
    return os.read(descriptor, 100).decode().strip()


def own(number: int, frame: object) -> None:
    """A handler that a program has of its own."""


@pytest.mark.parametrize("before", [own, signal.SIG_DFL, signal.SIG_IGN])
def test_afterwards_the_handlers_are_as_before(before: Any) -> None:
    def body() -> None:
        for number in PREEMPTION_SIGNALS:
            signal.signal(number, before)
        signals = SignalCatcher()
        for _ in range(2):
            with signals:
                assert (before in handlers()) == (before == signal.SIG_IGN), "one that is ignored stays so"
            assert handlers() == [before] * len(PREEMPTION_SIGNALS)
        with pytest.raises(ZeroDivisionError), signals:
            raise ZeroDivisionError
        assert handlers() == [before] * len(PREEMPTION_SIGNALS)

    assert left_with(begin(body)) == 0


@pytest.mark.parametrize(("seconds", "code"), [(COPY_SECONDS - 1, 0), (COPY_SECONDS + 1, -signal.SIGTERM)])
@pytest.mark.parametrize("is_own", [True, False], ids=["its own signal", "another rank's"])
def test_afterwards_a_signal_has_the_effect_that_it_had_unless_it_is_a_copy(
    is_own: bool, seconds: float, code: int, clock: SimpleNamespace
) -> None:
    def body() -> None:
        with pytest.raises(Preempted), SignalCatcher():
            if is_own:
                signal.raise_signal(signal.SIGTERM)
            raise Preempted("stopped")
        clock.now += seconds
        signal.raise_signal(signal.SIGTERM)

    assert left_with(begin(body)) == code


def test_a_child_that_is_forked_afterwards_can_be_terminated(clock: SimpleNamespace) -> None:
    def body() -> None:
        with SignalCatcher():
            signal.raise_signal(signal.SIGTERM)
        child = os.fork()
        if child == 0:
            signal.raise_signal(signal.SIGTERM)
            os._exit(0)
        assert left_with(child) == -signal.SIGTERM

    assert left_with(begin(body)) == 0


@pytest.fixture
def flux(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FLUX_JOB_ID", "f1")


def begin_without_alarm(body: Callable[[], object]) -> int:
    """`begin` without the handler of pytest's timeouts."""
    return begin(lambda: (signal.signal(signal.SIGALRM, signal.SIG_DFL), body()))


@pytest.mark.parametrize(("variables", "code"), [({"FLUX_JOB_ID": "f1"}, 0), ({}, -signal.SIGALRM)])
def test_sigalrm_preempts_only_under_flux(variables: dict[str, str], code: int) -> None:
    def body() -> None:
        os.environ.pop("FLUX_JOB_ID", None)
        os.environ.update(variables)
        for _ in range(2):  # the second context follows the handler for copies
            with SignalCatcher(), SignalCatcher() as inner:
                signal.raise_signal(signal.SIGALRM)
                assert inner.caught == "SIGALRM"

    assert left_with(begin_without_alarm(body)) == code


@pytest.mark.parametrize("is_set_before", [True, False])
def test_under_flux_a_script_keeps_its_handler_of_sigalrm(flux: None, is_set_before: bool) -> None:
    def body() -> None:
        calls = []
        set_handler = partial(signal.signal, signal.SIGALRM, lambda number, _: calls.append(number))
        if is_set_before:
            set_handler()
        with SignalCatcher() as signals:
            if not is_set_before:
                set_handler()
            signal.raise_signal(signal.SIGALRM)
        signal.raise_signal(signal.SIGALRM)
        assert calls == [signal.SIGALRM] * 2
        assert signals.caught is None

    assert left_with(begin_without_alarm(body)) == 0


def test_under_flux_a_timer_of_the_script_still_ends_the_process(flux: None) -> None:
    def body() -> None:
        signal.alarm(SECONDS)
        with SignalCatcher():
            signal.raise_signal(signal.SIGALRM)

    assert left_with(begin_without_alarm(body)) == -signal.SIGALRM


def test_a_forked_child_survives_the_time_limit_of_flux(flux: None) -> None:
    def body() -> None:
        with SignalCatcher():
            assert left_with(begin(lambda: signal.raise_signal(signal.SIGALRM))) == 0

    assert left_with(begin_without_alarm(body)) == 0


def test_the_supervisor_takes_the_time_limit_of_flux_for_a_preemption(flux: None, tmp_path: Any) -> None:
    def body() -> None:
        supervisor = Supervisor(SuperviseOptions(), tmp_path, ["sh", "-c", f"kill -ALRM {os.getpid()}"])
        supervisor.run()
        assert supervisor._signal is signal.SIGALRM

    assert left_with(begin_without_alarm(body)) == 0


def test_before_it_is_a_context_nothing_is_installed() -> None:
    before = handlers()
    assert SignalCatcher().caught is None and handlers() == before


def test_in_a_thread_nothing_is_installed() -> None:
    seen: list[Any] = []

    def body() -> None:
        with SignalCatcher() as signals:
            seen.append(handlers())
        seen.append(signals.caught)

    before = handlers()
    thread = threading.Thread(target=body)
    thread.start()
    thread.join()
    assert seen == [before, None] and handlers() == before
