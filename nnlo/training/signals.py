"""Catches the signals that preempt a job, so that it can write a checkpoint first."""

from __future__ import annotations

import os
import signal
import sys
import threading
from types import FrameType, TracebackType
from typing import Any

from nnlo.runtime.forks import ParentOnly
from nnlo.runtime.status import supervised_status
from nnlo.runtime.supervision import is_save_requested

PREEMPTION_SIGNALS = (signal.SIGUSR1, signal.SIGTERM, signal.SIGINT)


class SignalCatcher:
    """A context that catches the first such signal and keeps its name as `caught`; a second one has its default effect.

    Signals that the process ignores stay ignored. Outside the main thread, where Python cannot handle signals, none are
    caught. A request of `nnlo supervise` to save counts as a signal, on any thread.

    Args:
        parent: An enclosing context, which catches the signals for both.
    """

    def __init__(self, parent: SignalCatcher | None = None) -> None:
        self._caught: str | None = None
        self._parent = parent
        self._previous_handlers: dict[signal.Signals, Any] = {}
        self._parent_only: ParentOnly | None = None
        self._is_entered = False

    @property
    def caught(self) -> str | None:
        if self._caught is None and self._is_entered and is_save_requested():
            self._caught = "nnlo supervise"
        return self._caught or (self._parent.caught if self._parent else None)

    @caught.setter
    def caught(self, name: str | None) -> None:
        self._caught = name

    def __enter__(self) -> SignalCatcher:
        self.caught = None
        self._is_entered = True
        if self._parent is None and threading.current_thread() is threading.main_thread():
            watched = [number for number in PREEMPTION_SIGNALS if signal.getsignal(number) is not signal.SIG_IGN]
            self._previous_handlers = {number: signal.signal(number, self._handle) for number in watched}
            self._parent_only = ParentOnly(self._give_up)
        return self

    def __exit__(self, *_: type[BaseException] | BaseException | TracebackType | None) -> None:
        self._is_entered = False
        if self._parent_only is not None:
            self._parent_only.release()
        for number, handler in self._previous_handlers.items():
            signal.signal(number, signal.SIG_DFL if handler is None else handler)  # None: not set by Python
        self._previous_handlers = {}

    def _give_up(self) -> None:
        """A forked child gets the earlier handlers, but survives the SIGUSR1 that a launcher sends to all processes."""
        self.__exit__()
        if signal.getsignal(signal.SIGUSR1) is signal.SIG_DFL:
            signal.signal(signal.SIGUSR1, signal.SIG_IGN)

    def _handle(self, number: int, _: FrameType | None) -> None:
        if self._caught is None:
            self.caught = signal.Signals(number).name
            return
        if supervised_status() is not None:  # Slurm signals the ranks, which their supervisor may have asked already
            return
        if number == signal.SIGINT and hasattr(sys, "ps1"):  # a notebook's kernel is to live on
            raise KeyboardInterrupt
        signal.signal(number, signal.SIG_DFL)
        os.kill(os.getpid(), number)
