"""Counts each evaluation of a closure as progress, so that a long step of L-BFGS is no stall."""

from __future__ import annotations

import threading
import weakref
from collections.abc import Callable

from nnlo.comm.base import Transport
from nnlo.roles.heartbeats import HeartbeatSender
from nnlo.runtime.watchdog import Watchdog


class ClosureProgress:
    """Tells a worker's watchdog and rank 0 of progress within a step. Create it on the thread of the worker's role."""

    def __init__(self, transport: Transport, watchdog: Watchdog, stall_timeout: float) -> None:
        self._watchdog = watchdog
        self._heartbeats = HeartbeatSender(transport, stall_timeout)
        self._role_thread = threading.current_thread()

    def begin_update(self) -> None:
        """Rank 0 has just heard of this worker, so a short update needs no heartbeat."""
        self._heartbeats.postpone()

    def note(self) -> None:
        """Call this after each evaluation. A `StepThread` sends nothing: its role does, whenever the step waits."""
        self._watchdog.restart_timers()
        if threading.current_thread() is self._role_thread:
            self._heartbeats.send_if_due()

    def make_hook(self) -> Callable[[], None]:
        """`note` for optimizers. They may outlive the training, and must not keep its shared memory open."""
        reference = weakref.ref(self)

        def hook() -> None:
            if progress := reference():
                progress.note()

        return hook
