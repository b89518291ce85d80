"""Ends a rank whose own work hangs, so that the others, or a supervisor, can treat it as lost.

The watchdog times a rank's own work, never how long it waits for other ranks. If native code hangs without releasing
the GIL, the watchdog's thread cannot run, and an alarm ends the process. Suspensions count for neither.

Within `interrupt_hangs`, work that hangs on the main thread first gets an exception, which saves the process.
"""

from __future__ import annotations

import faulthandler
import math
import os
import signal
import sys
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from typing import NoReturn, TypeVar

import psutil

from nnlo.errors import Cause
from nnlo.logs import log_fatal_error
from nnlo.runtime.alarm import STDERR, alarm_scope, set_alarm
from nnlo.runtime.clock import running_time
from nnlo.runtime.forks import ParentOnly, reset_in_children
from nnlo.runtime.status import report_status

T = TypeVar("T")

#: The number of checks within the time limit.
CHECKS = 8
#: The time limit of the alarm, as a multiple of the watchdog's own.
ALARM_FACTOR = 1.25
#: The time limit of a batch whose GPU waits for other workers, as such a multiple: the worker at fault ends first.
WAITING_FACTOR = 1.5
#: The least time limit of work other than a training batch: it may import libraries, or run at a low priority.
MIN_SECONDS = 10.0
#: Activities for `watched`. The first may take any time for as long as it reads data or validates batches.
SET_UP = "a step of the set-up"
VALIDATION = "one batch of a validation"
#: A step of the set-up that reads this much between two checks is making progress.
PROGRESS_BYTES = 1 << 15


class Hung(Exception):
    """Raised within work that hangs; see `interrupt_hangs`."""


class _SetUpHung(BaseException):
    """Takes the place of `Hung` within a step of the set-up, which would try the model again after an Exception."""


@dataclass(eq=False)
class _Work:
    """A piece of work under way, with the time of its last progress, and the bytes read at the last check."""

    activity: str
    since: float
    is_on_main_thread: bool
    bytes_read: int = 0


class Watchdog:
    """Ends the process if, between `start` and `stop`, a piece of work takes more than `seconds` (0 for no limit).

    Training batches are timed by `begin` and `end`, all other work by `watched`.

    Attributes:
        seconds: The time limit of a training batch.
        work: What `watched` is timing.
        ends_job: Whether the job cannot go on without this rank.
        advice: A possible cause of a stall in this job, with its fix; empty if none is known.
        on_check: Called at each check with the activity and the seconds of all work under way, except training batches.
        is_device_waiting: Tells whether this rank's GPU waits for other workers, and so holds its batch up.
        is_deadlocked: Tells whether this rank has waited for the given seconds, while another one waits for it in a
            collective of the script's.
    """

    #: The one that is started in this process.
    current: Watchdog | None = None
    #: The time limit of `interrupt_hangs`; None outside of it.
    trial_limit: float | None = None

    def __init__(self, seconds: float = 0.0, name: str = "") -> None:
        self._flag = "--stall-timeout"
        if self.trial_limit is not None and not 0 < seconds < self.trial_limit:
            seconds = self.trial_limit
            self._flag = "--trial-timeout"
        self._may_interrupt = self.trial_limit is not None and threading.current_thread() is threading.main_thread()
        self._interrupted_at = -math.inf
        self.seconds = seconds
        self._other_seconds = max(seconds, MIN_SECONDS)
        self.name = name  # the rank in words, for the message
        self.ends_job = True
        self.advice = ""
        self.on_check: Callable[[str, float], None] | None = None
        self.on_restart: Callable[[], None] | None = None
        self.is_device_waiting: Callable[[], bool] = lambda: False
        self.is_deadlocked: Callable[[float], bool] | None = None
        self._since: float | None = None
        self._last_begun = running_time()  # of any work
        self._trains = False
        self._outer: Watchdog | None = None  # that of a training whose callback has started this one
        self.work: list[_Work] = []
        self._at_stop = ExitStack()
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._monitor, name="watchdog", daemon=True)

    def start(self) -> None:
        if self.seconds:
            self._outer = Watchdog.current
            Watchdog.current = self
            if self._outer:
                self.advice = self._outer.advice
            self._at_stop.enter_context(alarm_scope())
            self._set_alarm()
            self._thread.start()

    def stop(self) -> None:
        is_running = self._thread.is_alive()
        self._stopped.set()
        if is_running:
            Watchdog.current = self._outer
            self._thread.join()
        self._at_stop.close()

    @property
    def is_timing(self) -> bool:
        """Whether a training batch is being timed."""
        return self._since is not None

    def has_been_idle(self, seconds: float) -> bool:
        """Whether no timed work is under way, and none has begun for `seconds`."""
        return not (self.is_timing or self.work) and running_time() - self._last_begun > seconds

    def begin(self) -> None:
        """Start to time a training batch."""
        self._since = running_time()
        self._last_begun = self._since
        if not self._trains:
            self._trains = True
            if self._thread.is_alive():  # its next check comes too late if this batch never releases the GIL
                self._set_alarm()

    def end(self) -> None:
        """The batch is done: stop timing it."""
        self._since = None

    def restart_timers(self) -> None:
        """The main thread has come to other work, so neither its batch nor its step of the set-up hangs."""
        if self._since is not None:
            self.begin()
        self._last_begun = running_time()
        for work in list(self.work):
            if work.activity == SET_UP:
                work.since = running_time()
        if self.on_restart:
            self.on_restart()
        if self._outer:
            self._outer.restart_timers()

    def _monitor(self) -> None:
        interval = min(self.seconds, MIN_SECONDS) / CHECKS
        while not self._stopped.wait(interval):
            self._set_alarm()
            now = running_time()
            if now - self._interrupted_at > MIN_SECONDS:
                self._check(now)

    def _check(self, now: float) -> None:
        since = self._since
        if since is not None and now - since > self.seconds:
            if not self.is_device_waiting():
                self.end_hang(f"it has read or computed one batch for {self.seconds:g} s")
            elif now - since > WAITING_FACTOR * self.seconds:
                self.end_hang(f"its GPU has waited for the other workers for more than {self.seconds:g} s")
            return
        is_deadlocked = self.is_deadlocked
        if is_deadlocked and is_deadlocked(self._other_seconds):
            waited = f"it has waited for {self._other_seconds:g} s"
            self.end_hang(f"{waited}, while another worker is in a collective call that this rank has not made")
            return
        for work in list(self.work):
            if work.activity == SET_UP:
                total = _count_bytes_read()
                if total > work.bytes_read + PROGRESS_BYTES:
                    work.since = now
                work.bytes_read = total
            if now - work.since > self._other_seconds:
                self.end_hang(f"it has been in {work.activity} for {self._other_seconds:g} s", work.is_on_main_thread)
                return
            if on_check := self.on_check:
                on_check(work.activity, now - work.since)

    def _set_alarm(self) -> None:
        seconds = self.seconds if self._trains else self._other_seconds
        set_alarm(ALARM_FACTOR * seconds)

    def end_hang(self, symptom: str, is_on_main_thread: bool = True) -> None:
        """End the process with a message that names the `symptom`, or first try to interrupt its main thread."""
        if self._may_interrupt and is_on_main_thread:
            self._may_interrupt = False
            self._interrupted_at = running_time()
            signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGUSR2)
        else:
            self._kill_process(symptom)

    def _kill_process(self, symptom: str) -> None:
        text = add_stall_advice(f"{self.name} hangs: {symptom} ({self._flag})")
        log_fatal_error(f"nnlo: {text}")
        print(f"nnlo: error: {text}; it ends, and this is where it was:", file=sys.stderr, flush=True)
        faulthandler.dump_traceback(STDERR, all_threads=True)
        if self.ends_job:
            report_status(state="failed", exit_code=1, cause=Cause.STALL, error=text)
        os.kill(os.getpid(), signal.SIGKILL)


def add_stall_advice(text: str) -> str:
    """The message of a stall, followed by the `advice` of this process's watchdog."""
    advice = Watchdog.current.advice if Watchdog.current else ""
    return f"{text}; {advice}" if advice else text


def _forget_watchdog() -> None:
    Watchdog.current = None
    Watchdog.trial_limit = None


reset_in_children(_forget_watchdog)


@contextmanager
def interrupt_hangs(seconds: float) -> Iterator[None]:
    """Give the watchdogs that the body creates a limit of at most `seconds` plus MIN_SECONDS.

    They raise `Hung` within work that hangs on the main thread, and end the process only if that does not help.
    """

    def raise_hung(*_: object) -> NoReturn:
        running = Watchdog.current.work if Watchdog.current else []
        is_set_up = [work.activity for work in running if work.is_on_main_thread][-1:] == [SET_UP]
        kind = _SetUpHung if is_set_up else Hung
        raise kind("it hangs, and was interrupted (--trial-timeout)")

    with ExitStack() as stack:
        if seconds < math.inf:
            Watchdog.trial_limit = round(seconds) + MIN_SECONDS
            stack.callback(setattr, Watchdog, "trial_limit", None)
        if seconds < math.inf and threading.current_thread() is threading.main_thread():
            previous = signal.signal(signal.SIGUSR2, raise_hung)
            restore = partial(signal.signal, signal.SIGUSR2, previous or signal.SIG_DFL)
            stack.callback(restore)
            stack.callback(ParentOnly(restore).release)
        yield


@contextmanager
def watched(activity: str) -> Iterator[None]:
    """Have the watchdog of this process, if there is one, time the body, which is `activity`; any thread may do so."""
    watchdog = Watchdog.current
    if watchdog is None:
        yield
        return
    work = _Work(activity, running_time(), threading.current_thread() is threading.main_thread())
    if work.is_on_main_thread:
        watchdog.restart_timers()
    watchdog.work.append(work)
    try:
        yield
    except _SetUpHung as hung:
        raise Hung(*hung.args).with_traceback(hung.__traceback__) from None
    finally:
        watchdog.work.remove(work)


@contextmanager
def watched_build() -> Iterator[None]:
    """Time the building of a trial, before its training has a watchdog. Only `interrupt_hangs` sets a limit."""
    watchdog = Watchdog(name="a rank that builds a trial")
    watchdog.start()
    try:
        with watched(SET_UP):
            yield
    finally:
        watchdog.stop()


def watched_batches(batches: Iterable[T]) -> Iterator[T]:
    """Yield the batches of a validation, and time how each one is read and used."""
    iterator = iter(batches)
    while True:
        with watched(VALIDATION):
            try:
                batch = next(iterator)
            except StopIteration:
                return
            yield batch
            del batch  # the next batch may reuse its memory


def _count_bytes_read() -> int:
    """The bytes that this process has read, and its children that have ended; 0 where the system does not tell."""
    try:
        return int(psutil.Process().io_counters().read_chars)
    except (psutil.Error, AttributeError):
        return 0
