"""Checks that the other ranks and the launcher are still alive, so that no rank waits for them for ever."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Protocol

from nnlo.errors import LauncherLost, StrandedError
from nnlo.runtime.clock import running_time

#: Seconds between two checks.
INTERVAL = 1.0
#: Seconds for the launcher to end the job after one rank has ended, if the others cannot survive that.
GRACE = 10.0


class FailureSource(Protocol):
    """What MPI knows of dead ranks, if it lets the others survive (ULFM); `error` is the type of its exceptions."""

    @property
    def error(self) -> type[Exception]: ...

    def dead_ranks(self) -> list[int]:
        """All ranks that are known to be dead."""


class LivenessMonitor:
    """Keeps the set of `lost` ranks, which this one has survived, and calls `lose` once for each.

    Without `failures`, no rank survives another: if one has ended, the launcher ends the job or, failing that, this
    rank does. `alarm` is called at every check, and may raise. `rank_in_job` numbers a peer for errors.
    """

    def __init__(
        self,
        failures: FailureSource | None,
        lose: Callable[[int], None],
        rank_in_job: Callable[[int], int] = lambda peer: peer,
    ) -> None:
        self._rank_in_job = rank_in_job
        self.failures = failures
        self._on_loss = lose
        self.errors = (failures.error,) if failures else ()
        self.lost: set[int] = set()
        self.alarm: Callable[[], None] = lambda: None
        self.interval = INTERVAL
        self._disconnected: dict[int, float] = {}
        self._parent = os.getppid()
        self._next_check = 0.0

    def check(self) -> bool:
        """Check, at most once per `interval`; returns whether ranks are newly lost.

        Raises StrandedError or LauncherLost if this rank cannot continue.
        """
        now = running_time()
        if now < self._next_check:
            return False
        self._next_check = now + self.interval
        if os.getppid() != self._parent:
            raise LauncherLost
        self.alarm()
        for peer, since in self._disconnected.items():
            if now - since > GRACE:
                raise StrandedError(self._rank_in_job(peer))
        return self.poll_failures()

    def poll_failures(self) -> bool:
        """Ask MPI which ranks have died; returns whether there are new ones."""
        before = len(self.lost)
        if self.failures:
            for peer in self.failures.dead_ranks():
                self.lose(peer)
        return len(self.lost) > before

    def on_disconnect(self, peer: int) -> None:
        """Called when a rank of this host has closed its connection."""
        if self.failures:
            self.lose(peer)
        else:
            self._disconnected.setdefault(peer, running_time())

    def close(self) -> None:
        """Drop the callback. Otherwise, a cycle of references would keep the memory that ranks have shared."""
        self._on_loss = lambda peer: None

    def lose(self, peer: int) -> None:
        """Note that a rank is lost, which this one survives."""
        if peer not in self.lost:
            self.lost.add(peer)
            self._on_loss(peer)
