"""Catches the signals that preempt a job, so that it can write a checkpoint first.

A further Ctrl-C counts as a copy within 0.1 s of the first signal, or within 1 s on one of several ranks. MPICH's
`mpirun` itself kills the ranks at its second Ctrl-C.

A preempted search raises `PreemptedWithoutCheckpoint` if a full disk has cost it lines of its journal, or the latest
checkpoint of an unfinished trial.
"""

from __future__ import annotations

import atexit
import ctypes
import signal
import sys
import threading
import time
from collections.abc import Callable
from functools import partial
from types import FrameType, TracebackType
from typing import Any

from nnlo.comm.shutdown import note_preemption
from nnlo.errors import Preempted
from nnlo.runtime.forks import ParentOnly, reset_in_children
from nnlo.runtime.held_signal import hold_signal, take_held_signal
from nnlo.runtime.launcher import is_launched, list_time_limit_signals
from nnlo.runtime.supervision import is_save_requested

PREEMPTION_SIGNALS = (signal.SIGUSR1, signal.SIGTERM, signal.SIGINT)
#: Seconds after a job has stopped in which a copy of its signal may still arrive, as by way of a launcher.
COPY_SECONDS = 5.0
#: Room for C's `struct sigaction`, whose layout depends on the system.
_ACTION_BYTES = 512

_copies_end = 0.0


def is_second_ctrl_c(number: int, first_signal_at: float) -> bool:
    """Whether a further signal asks to end at once, and is no copy of the first, which came at that monotonic time.

    Copies of SIGINT come faster than a user types, unless a launcher passes them on. Other signals always count as
    copies: Python handles a signal only after the current native call, so a prompt copy can seem late.
    """
    return number == signal.SIGINT and time.monotonic() - first_signal_at > (1.0 if is_launched() else 0.1)


def restore_handlers(handlers: dict[signal.Signals, Any], expects_copies: bool) -> None:
    """Put back earlier signal handlers. With `expects_copies`, those that would kill take effect after COPY_SECONDS."""
    if expects_copies:
        _set_copies_end(time.monotonic() + COPY_SECONDS)
    for number, handler in handlers.items():
        if handler is None:  # not set by Python
            handler = signal.SIG_DFL
        if expects_copies and handler in (signal.SIG_DFL, hold_signal):
            handler = _ignore_copy
        signal.signal(number, handler)


def _save_native_handler(number: int) -> Callable[[], object]:
    """Return a function that puts back the signal's present handler in C.

    Python's `signal` does not know handlers that were set without it, such as that of `faulthandler.register`.
    """
    sigaction = ctypes.CDLL(None).sigaction
    action = ctypes.create_string_buffer(_ACTION_BYTES)
    sigaction(number, None, action)
    return partial(sigaction, number, action, None)


def _set_copies_end(moment: float) -> None:
    global _copies_end
    _copies_end = moment


def _ignore_copy(number: int, _: FrameType | None) -> None:
    if time.monotonic() > _copies_end:
        _die_of(number)


@atexit.register
def _ignore_copies_at_exit() -> None:
    """Python drops its handlers before it unloads torch and ends MPI, and a copy would then replace the exit code."""
    for number in (*PREEMPTION_SIGNALS, *list_time_limit_signals()):
        if signal.getsignal(number) is _ignore_copy and time.monotonic() <= _copies_end:
            signal.signal(number, signal.SIG_IGN)


def _die_of(number: int) -> None:
    signal.signal(number, signal.SIG_DFL)
    signal.raise_signal(number)


def _script_uses_alarm() -> bool:
    """Whether the script handles or ignores SIGALRM, or has started a timer that is to end the process."""
    handler = signal.getsignal(signal.SIGALRM)
    is_ours = handler is _ignore_copy or isinstance(getattr(handler, "__self__", None), SignalCatcher)
    has_handler = handler is not signal.SIG_DFL and not is_ours
    seconds_left, _ = signal.getitimer(signal.ITIMER_REAL)
    return has_handler or seconds_left > 0


reset_in_children(lambda: _set_copies_end(0.0))


class SignalCatcher:
    """A context that catches such signals and keeps the first one's name as `caught`. A second Ctrl-C ends the process.

    Signals that the process ignores stay ignored. Outside the main thread, where Python cannot handle signals, none are
    caught. A request of `nnlo supervise` to save counts as a signal, on any thread. Under Flux, SIGALRM is caught too,
    unless the script uses it. A signal that was held before the context (`runtime/held_signal.py`) counts as caught.

    Args:
        parent: An enclosing context, which catches the signals for both.

    Attributes:
        keeps_handlers: Whether the signals that the script handles itself are left to it.
    """

    def __init__(self, parent: SignalCatcher | None = None) -> None:
        self._caught: str | None = None
        self._first_signal: int | None = None
        self._first_signal_at: float | None = None
        self._is_preempted = False
        self._parent = parent
        self._previous_handlers: dict[signal.Signals, Any] = {}
        self._native_handlers: dict[signal.Signals, Callable[[], object]] = {}
        self._parent_only: ParentOnly | None = None
        self._is_entered = False
        self.keeps_handlers = False

    @property
    def caught(self) -> str | None:
        if self._is_entered and self._parent is None and (number := take_held_signal()):
            self._handle(number, None)
        if self._caught is None and self._is_entered and is_save_requested():
            self._caught = "nnlo supervise"
        return self._caught or (self._parent.caught if self._parent else None)

    @caught.setter
    def caught(self, name: str | None) -> None:
        self._caught = name

    def __enter__(self) -> SignalCatcher:
        self.caught = None
        self._first_signal = None
        self._first_signal_at = None
        self._is_preempted = False
        self._is_entered = True
        if self._parent is None and threading.current_thread() is threading.main_thread():
            watched = [number for number in PREEMPTION_SIGNALS if signal.getsignal(number) is not signal.SIG_IGN]
            if not _script_uses_alarm():
                watched += list_time_limit_signals()
            if self.keeps_handlers:
                defaults = (signal.SIG_DFL, signal.default_int_handler, _ignore_copy, hold_signal)
                watched = [number for number in watched if signal.getsignal(number) in defaults]
            self._native_handlers = {number: _save_native_handler(number) for number in watched}
            self._previous_handlers = {number: signal.signal(number, self._handle) for number in watched}
            self._parent_only = ParentOnly(self._give_up)
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: TracebackType | None) -> None:
        self.note_ending(error)
        self._leave(expects_copies=self._is_preempted or self._first_signal_at is not None)

    def note_ending(self, error: BaseException | None) -> None:
        """Note what ends the job. If another rank's signal has preempted it, this rank's may still be on its way."""
        if isinstance(error, Preempted):
            self._is_preempted = True
            note_preemption()

    def pass_on(self) -> None:
        """Leave the signal to the script's next training, since this work has come to its end in spite of it.

        Ctrl-C is meant for the present call, and must not stop the next cell of a notebook.
        """
        number = self._first_signal
        self._first_signal = None
        if number is not None and number != signal.SIGINT:
            hold_signal(number)

    def _leave(self, expects_copies: bool) -> None:
        self._is_entered = False
        if self._parent_only is not None:
            self._parent_only.release()
        if signal.getsignal(signal.SIGALRM) != self._handle:  # a handler that the script has set meanwhile stays
            self._previous_handlers.pop(signal.SIGALRM, None)
        restore_handlers(self._previous_handlers, expects_copies)
        if not expects_copies:  # a copy could be fatal with the native handler
            for number in self._previous_handlers:
                self._native_handlers[number]()
        self._previous_handlers = {}

    def _give_up(self) -> None:
        """A forked child gets the earlier handlers, but survives a launcher's SIGUSR1 and Flux's SIGALRM."""
        self._leave(expects_copies=False)
        for number in (signal.SIGUSR1, *list_time_limit_signals()):
            if signal.getsignal(number) in (signal.SIG_DFL, _ignore_copy):
                signal.signal(number, signal.SIG_IGN)

    def _handle(self, number: int, _: FrameType | None) -> None:
        if self._first_signal_at is None:
            self._first_signal = number
            self._first_signal_at = time.monotonic()
            self.caught = self._caught or signal.Signals(number).name
        elif is_second_ctrl_c(number, self._first_signal_at):
            if hasattr(sys, "ps1"):  # a notebook's kernel is to live on
                raise KeyboardInterrupt
            _die_of(number)
