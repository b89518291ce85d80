"""The pending communication of a rank, over MPI and within its host, and how the rank waits for it."""

from __future__ import annotations

import math
import os
import time
from collections.abc import Sequence
from concurrent.futures import Future
from contextlib import suppress
from typing import Any, Protocol

from nnlo.comm.backoff import Backoff
from nnlo.comm.base import SendRequest, Waitable
from nnlo.comm.liveness import FailureSource, LivenessMonitor
from nnlo.comm.shm.host import LONGEST_AWAY, LONGEST_WAIT, HostEndpoint
from nnlo.errors import PeerLost

#: How often a rank that spins tests MPI's requests before it looks at anything else.
SPINS = 20


class PendingOp(Protocol):
    """An operation of MPI: `request` is that of mpi4py, and `posted` tells whether it is pending."""

    request: Any
    posted: bool

    def complete(self) -> None:
        """Called once MPI has completed the operation."""


class PendingRecv(PendingOp, Protocol):
    """The receive operation of a channel's end."""

    peer: int

    def lose(self) -> None:
        """Called if the peer is lost."""


class MpiRequest(SendRequest):
    """A send to `peer`; or a collective, which has none."""

    def __init__(self, request: Any, peer: int | None = None) -> None:
        self.request, self.peer, self.posted = request, peer, True

    @property
    def ready(self) -> bool:
        return not self.posted

    def complete(self) -> None:
        self.posted = False


class MpiCollective(MpiRequest):
    """A collective on `comm`, whose ranks are `peers`; it can no longer complete once one of them is lost."""

    def __init__(
        self, request: Any, watch: LivenessMonitor, comm: Any, peers: frozenset[int], buffers: object = None
    ) -> None:
        super().__init__(request)
        self._buffers = buffers  # mpi4py does not keep a collective's buffers from being freed while MPI uses them
        self._watch, self.comm, self._peers = watch, comm, peers

    @property
    def lost(self) -> frozenset[int]:
        """Those of its ranks that are lost."""
        return self._peers & self._watch.lost

    @property
    def ready(self) -> bool:
        if self.posted and (lost := self.lost):
            raise PeerLost(min(lost))
        return not self.posted


class ProgressEngine:
    """All pending communication of a rank, in all its groups, so that one wait covers it; also the rank's clock.

    Ranks on the same host communicate through their `node`, if there is one, and all others through MPI, on `comm` and
    communicators derived from it. `goes_out`: whether there may be such others. `failures`: reports dead ranks, if this
    one can survive them. `left_behind`: whether a rank that was given up may still be running. `direct`: see
    `Transport`. `own_core`: whether no other rank needs the core of this one.
    """

    def __init__(
        self, node: HostEndpoint | None, comm: Any, failures: FailureSource | None = None, direct: bool = False
    ) -> None:
        self.began, self.node, self._comm = time.perf_counter(), node, comm
        self.goes_out = node is None or len(node.peers) < comm.size
        self.longest = LONGEST_AWAY if self.goes_out else LONGEST_WAIT
        self._waits = self.left_behind = self.own_core = False
        self._tasks: set[Future[Any]] = set()
        self.direct = direct
        self.channels: list[PendingRecv] = []
        self.requests: list[MpiRequest] = []
        self._unread: list[MpiRequest] = []  # MPI may still read their memory
        self.watch = LivenessMonitor(failures, self._lose)
        if node is not None:
            node.ended = self.watch.ended

    def clock(self) -> float:
        return time.perf_counter() - self.began

    @property
    def all_rings(self) -> bool:
        """Whether nothing goes through MPI, now or later, so that this rank can sleep until it is woken."""
        return not (self.goes_out or self.channels or self.requests)

    @property
    def active(self) -> list[PendingOp]:
        """The pending operations of MPI."""
        return [*[channel for channel in self.channels if channel.posted], *self.requests]

    @property
    def under_way(self) -> list[MpiRequest]:
        """The pending sends, and the pending collectives that can still complete."""
        return [item for item in self.requests if item.posted and not (isinstance(item, MpiCollective) and item.lost)]

    def begin(self, request: MpiRequest) -> MpiRequest:
        """Add a send or a collective that has been started."""
        self.requests.append(request)
        return request

    def progress(self) -> None:
        """Advance pending communication without waiting."""
        if self.node is not None:
            self.node.wait(0)
        self._test()

    def _test(self, tries: int = 1) -> None:
        """Complete operations of MPI that have ended; if none has, look again until `tries` are over."""
        if active := self.active:
            self._test_some(active, tries)
        elif self.goes_out:
            self._comm.Iprobe(self._comm.rank)  # lets MPI make progress; ANY_SOURCE would fail once a rank has died

    def _test_some(self, active: list[PendingOp], tries: int) -> None:
        requests = [item.request for item in active]
        test = requests[0].Testsome
        try:
            while not (done := test(requests)) and tries > 1:
                tries -= 1
        except self.watch.errors as error:
            self._sort_out(active, error)
        else:
            for index in done or ():
                active[index].complete()
        if self.requests:
            self.requests = [request for request in self.requests if request.posted]

    def _sort_out(self, active: list[PendingOp], error: Exception) -> None:
        """After an error of MPI, find out which ranks are lost, and complete the operations that can be.

        Raises `error` if no rank is lost.
        """
        if not (self.watch.look() or self.watch.lost):
            raise error
        for item in active:
            if item.posted and not isinstance(item, MpiCollective):
                with suppress(*self.watch.errors):  # MPI reports an error once; after that, the request is complete
                    if item.request.Test():
                        item.complete()

    def give_up(self, comm: Any) -> None:
        """Wait until MPI has ended the pending collectives of `comm`, which has been revoked."""
        given_up = [item for item in self.requests if isinstance(item, MpiCollective) and item.comm is comm]
        for item in given_up:
            patience = Backoff(spin=False)
            with suppress(*self.watch.errors):  # a collective that fails has ended
                while not item.request.Test():
                    patience.pause()
        self.requests = [item for item in self.requests if item not in given_up]

    def _lose(self, peer: int) -> None:
        """End all pending communication with a rank that is lost."""
        for channel in self.channels:
            if channel.peer == peer:
                channel.lose()
        for request in self.requests:
            if request.peer == peer and request.posted:
                request.complete()
                self._unread.append(request)
        if self.node is not None:
            self.node.lose(peer)

    # Waiting.

    def wait(self, sources: Sequence[Waitable], deadline: float | None, spin: bool) -> list[Waitable]:
        """Wait until a source is ready or the clock has passed `deadline`; sleeps meanwhile, unless `spin`."""
        rings = self.node is not None and not spin and all(source.rings for source in sources)
        patience = None if rings and self.all_rings else Backoff(spin, alert=self.own_core and not self._tasks)
        self.progress()  # even if a source is ready: delivered messages must not starve those on the sockets
        self._waits = True  # from now on `_wake` works; sources are checked again before the first sleep
        try:
            while not (ready := [source for source in sources if source.ready]):
                left = math.inf if deadline is None else deadline - self.clock()
                if left <= 0:
                    break
                if not self.watch.check():  # before a sleep, not when something has arrived
                    self._rest(patience, rings, left)
            return ready
        finally:
            self._waits = False

    def _rest(self, patience: Backoff | None, rings: bool, left: float) -> None:
        """Sleep a little, then test MPI's requests; without `patience`, there can be none.

        If MPI has none pending and all awaited sources ring (`rings`), sleep until woken, for `left` seconds at most.
        """
        seconds = min(left, self.longest) if patience is None or (rings and not self.active) else patience.seconds()
        if patience and patience.alert and not seconds:
            os.sched_yield()  # other programs may have pushed the rank that is waited for onto this core
        if self.node is not None:
            self.node.wait(seconds)
        elif seconds:
            time.sleep(seconds)
        if patience:
            self._test(SPINS if patience.spin else 1)

    def pause(self, backoff: Backoff) -> None:
        """One step of a polling loop outside `wait`: sleep a little, make progress, and check for lost ranks."""
        backoff.pause()
        self.progress()
        self.watch.check()

    def flush(self, spin: bool) -> None:
        """Wait until all sends of this rank are complete, and all collectives that still can be."""
        backoff = Backoff(spin)
        while self.under_way:
            self.pause(backoff)

    def expect(self, task: Future[Any]) -> None:
        """Leave the core to a task on another thread, and wake this rank if it waits when that has ended."""
        self._tasks.add(task)
        task.add_done_callback(self._wake)

    def _wake(self, task: Future[Any]) -> None:
        self._tasks.discard(task)
        if self._waits and self.node is not None:
            self.node.wake()

    def close(self) -> None:
        self.watch.close()
        if self.node is not None:
            self.node.close()
