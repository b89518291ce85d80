"""Interrupts the function of a trial when its time is up, or when a signal ends the job."""

from __future__ import annotations

import math
import os
import signal
import threading
import traceback
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from types import FrameType
from typing import Any

from nnlo.errors import Cause
from nnlo.logs import EACH_TIME, LOG
from nnlo.runtime.clock import running_time
from nnlo.runtime.forks import EndForks, ParentOnly
from nnlo.runtime.status import report_status
from nnlo.runtime.watchdog import MIN_SECONDS
from nnlo.training.signals import SignalCatcher

_POLL_SECONDS = 0.05
#: What these modules call is not interrupted: later trials need their state, and other ranks their messages.
_PROTECTED = ("nnlo.comm.mpi", "nnlo.comm.shm", "nnlo.optimize", "nnlo.runtime")


class TrialInterrupted(BaseException):
    """Raised within the function of a trial. Like KeyboardInterrupt, it passes `except Exception`."""


class Interrupter:
    """Calls a function, and raises TrialInterrupted within it when it is due to end.

    Args:
        seconds: The time that the function may take.
        signals: The signals that end the job.
        may_end_job: Whether to end the process if the function cannot be interrupted, as the search can be resumed.

    Attributes:
        has_interrupted: Whether TrialInterrupted has been raised.
    """

    def __init__(self, seconds: float, signals: SignalCatcher, may_end_job: bool) -> None:
        self._deadline = running_time() + seconds
        self._signals = signals
        self._may_end_job = may_end_job
        self._quiet_until = -math.inf  # after an interruption, the function has time to clean up
        self._has_returned = threading.Event()
        self.has_interrupted = False

    def call(self, function: Callable[[], Any]) -> Any:
        """The result of the function. Outside the main thread, only `raise_if_due` interrupts it."""
        with _keep_ctrl_c(), self._watch(), EndForks():
            return _enter_function(function)

    def raise_if_due(self) -> None:
        if self._is_due:
            self.has_interrupted = True
            self._quiet_until = running_time() + MIN_SECONDS
            raise TrialInterrupted(self._signals.caught or "trial_timeout")

    @property
    def _is_due(self) -> bool:
        now = running_time()
        return (now > self._deadline or self._signals.caught is not None) and now > self._quiet_until

    @contextmanager
    def _watch(self) -> Iterator[None]:
        with ExitStack() as stack:
            if threading.current_thread() is threading.main_thread():
                previous = signal.signal(signal.SIGUSR2, self._handle_signal)
                restore = partial(signal.signal, signal.SIGUSR2, previous or signal.SIG_DFL)
                stack.callback(restore)
                stack.callback(ParentOnly(restore).release)
                thread = threading.Thread(target=self._send_signals, name="trial timer", daemon=True)
                thread.start()
                stack.callback(thread.join)
                stack.callback(self._has_returned.set)
            yield

    def _send_signals(self) -> None:
        give_up_at = self._deadline + 3 * MIN_SECONDS
        while not self._has_returned.wait(_POLL_SECONDS):
            if self._is_due:
                signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGUSR2)
            if running_time() > give_up_at:
                give_up_at = math.inf
                self._give_up()

    def _handle_signal(self, number: int, frame: FrameType | None) -> None:
        if frame is not None and _may_interrupt(frame):
            self.raise_if_due()

    def _give_up(self) -> None:
        problem = "a trial has exceeded trial_timeout, and cannot be interrupted"
        if not self._may_end_job:
            LOG.warning("%s: the search waits for it", problem, extra=EACH_TIME)
            return
        LOG.error("%s: the job ends, and opt_restore=True goes on without that trial", problem)
        report_status(state="failed", exit_code=1, cause=Cause.STALL, error=problem)
        os.kill(os.getpid(), signal.SIGKILL)


@contextmanager
def _keep_ctrl_c() -> Iterator[None]:
    """An exception after Ctrl-C counts as KeyboardInterrupt, which Python drops while a loader forks its processes."""
    is_pressed = False

    def note(*_: object) -> None:
        nonlocal is_pressed
        is_pressed = True
        raise KeyboardInterrupt

    with ExitStack() as stack:
        is_main_thread = threading.current_thread() is threading.main_thread()
        if is_main_thread and signal.getsignal(signal.SIGINT) is signal.default_int_handler:
            stack.callback(signal.signal, signal.SIGINT, signal.signal(signal.SIGINT, note))
        try:
            yield
        except Exception as error:
            if is_pressed:
                raise KeyboardInterrupt from error
            raise


def _enter_function(function: Callable[[], Any]) -> Any:
    """The frame of this call marks where the user's code begins."""
    return function()


def _may_interrupt(frame: FrameType) -> bool:
    """Whether an exception in this frame is like one of the user's code, and leaves no module half imported."""
    modules = []
    for caller, _ in traceback.walk_stack(frame):
        if caller.f_code is _enter_function.__code__:
            break
        modules.append(str(caller.f_globals.get("__name__")))
    else:
        return False
    if not modules or modules[0].startswith(("nnlo.", "contextlib")) or "importlib._bootstrap" in modules:
        return False
    return not next((name for name in modules if name.startswith("nnlo.")), "").startswith(_PROTECTED)
