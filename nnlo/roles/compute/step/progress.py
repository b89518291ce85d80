"""Tells the watchdog and rank 0 that a long step is still at work."""

from __future__ import annotations

import threading
import weakref
from collections.abc import Callable

from nnlo.comm.base import Transport
from nnlo.roles.heartbeats import HeartbeatSender
from nnlo.runtime.watchdog import Watchdog


class ClosureProgress:
    """Counts each evaluation of a closure as progress, so that a long step of L-BFGS is no stall.

    The worker's watchdog and rank 0 are told. Create this object on the thread of the worker's role.
    """

    def __init__(self, transport: Transport, watchdog: Watchdog, stall_timeout: float) -> None:
        self._watchdog = watchdog
        self.heartbeats = HeartbeatSender(transport, stall_timeout)
        self._role_thread = threading.current_thread()

    def note(self) -> None:
        """Call this after each evaluation. A `StepThread` sends nothing: its role does, whenever the step waits."""
        self._watchdog.restart_timers()
        if threading.current_thread() is self._role_thread:
            self.heartbeats.send_if_due()

    def make_hook(self) -> Callable[[], None]:
        """Return a weak `note` for optimizers, which may outlive the training and must not keep its shared memory."""
        reference = weakref.ref(self)

        def hook() -> None:
            if progress := reference():
                progress.note()

        return hook
