"""The pending communication of a rank, over MPI and within its host, and how the rank waits for it."""

from __future__ import annotations

import math
import os
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, Protocol

from nnlo.comm.background import BackgroundExecutor
from nnlo.comm.backoff import Backoff
from nnlo.comm.base import BackgroundProgress, SendRequest, Waitable
from nnlo.comm.liveness import FailureSource, LivenessMonitor
from nnlo.comm.shm.host import MAX_SLEEP, MAX_SLEEP_WITH_MPI, HostEndpoint
from nnlo.errors import PeerLost
from nnlo.runtime.clock import running_time

#: More frequent polls take the cores and the GIL from the computation. A poll can move a segment of each open piece.
POLL_SECONDS = 1.5e-3
#: The pause after a transfer has ended. Short messages, as those of Open MPI over TCP, move only a few at a time.
BUSY_POLL_SECONDS = 0.3e-3
#: The thread holds this lock while it calls MPI. A fork waits for it, so that the child finds it free.
_LOCK = threading.RLock()
os.register_at_fork(before=_LOCK.acquire, after_in_parent=_LOCK.release, after_in_child=_LOCK.release)


class PendingOp(Protocol):
    """An operation of MPI: `request` is that of mpi4py, and `is_posted` tells whether it is pending."""

    request: Any
    is_posted: bool
    #: The most bytes that it moves.
    nbytes: int

    def complete(self) -> None:
        """Called once MPI has completed `request`. An operation of several parts may stay posted, with another."""


class PendingRecv(PendingOp, Protocol):
    """The receive operation of a channel's end."""

    peer: int

    def lose(self) -> None:
        """Called if the peer is lost."""


class MpiRequest(SendRequest):
    """A send to `peer`; or a collective, which has none."""

    def __init__(self, request: Any, peer: int | None = None, nbytes: int = 0) -> None:
        self.request = request
        self.peer = peer
        self.nbytes = nbytes
        self.is_posted = True

    @property
    def ready(self) -> bool:
        return not self.is_posted

    def complete(self) -> None:
        self.is_posted = False


class MpiCollective(MpiRequest):
    """A collective on `comm`, whose ranks are `peers`; it can no longer complete once one of them is lost."""

    def __init__(
        self, request: Any, liveness: LivenessMonitor, comm: Any, peers: frozenset[int], buffers: Sequence[Any] = ()
    ) -> None:
        super().__init__(request, nbytes=sum(getattr(part, "nbytes", 0) for part in buffers))
        self._buffers = buffers  # mpi4py does not keep a collective's buffers from being freed while MPI uses them
        self._liveness = liveness
        self.comm = comm
        self._peers = peers
        self.on_complete: Callable[[], object] | None = None

    def complete(self) -> None:
        super().complete()
        self._buffers = ()
        if self.on_complete:
            self.on_complete()
            self.on_complete = None

    @property
    def lost(self) -> frozenset[int]:
        return self._peers & self._liveness.lost

    @property
    def ready(self) -> bool:
        if self.is_posted and (lost := self.lost):
            raise PeerLost(min(lost))
        return not self.is_posted


class ProgressEngine:
    """All pending communication of a rank, in all its groups, so that one wait covers it; also the rank's clock.

    Attributes:
        host: The connections to the other ranks of this host, if they share memory. All other ranks are reached through
            MPI, on `comm` and communicators derived from it.
        host_of: For a peer that shares memory with others, the first of these peers.
        uses_mpi: Whether there may be ranks that are reached through MPI.
        uses_native_collectives: Whether MPI's own sums and allgathers serve vectors of every length.
        is_open_mpi_over_tcp: Whether Open MPI carries messages between hosts by TCP; alike on all ranks.
        thread: Polls while the rank computes.
        pipelines: Take the next steps of the collectives and segmented sends under way; called after each test.
        liveness: Knows the lost ranks, from `failures` if this rank can survive them.
        has_stray_rank: Whether an evicted rank may still be running.
        prefers_shared_store: See `Transport`.
        rank_in_job: See `World`.
        has_own_core: Whether no other rank needs the core of this one.
    """

    def __init__(
        self,
        host: HostEndpoint | None,
        comm: Any,
        failures: FailureSource | None = None,
        direct: bool = False,
        rank_in_job: Callable[[int], int] = lambda peer: peer,
    ) -> None:
        self.began = running_time()
        self.host = host
        self.host_of: dict[int, int] = {}
        self.uses_native_collectives = False
        self.is_open_mpi_over_tcp = False
        self.thread = ProgressThread(self._poll)
        self.pipelines: set[Callable[[], None]] = set()
        self._comm = comm
        self.uses_mpi = host is None or len(host.peers) < comm.size
        self._max_sleep = MAX_SLEEP_WITH_MPI if self.uses_mpi else MAX_SLEEP
        self._is_waiting = False
        self.has_stray_rank = False
        self.has_own_core = False
        self._tasks: set[Future[Any]] = set()
        self.prefers_shared_store = direct
        self.channels: list[PendingRecv] = []
        self.requests: list[MpiRequest] = []
        self._unread: list[MpiRequest] = []  # MPI may still read their memory
        self.rank_in_job = rank_in_job
        self.liveness = LivenessMonitor(failures, self._lose, rank_in_job)
        if host is not None:
            host.on_disconnect = self.liveness.on_disconnect

    def clock(self) -> float:
        return running_time() - self.began

    @property
    def can_block(self) -> bool:
        """Whether nothing goes through MPI, now or later, so that this rank can sleep until it is woken."""
        return not (self.uses_mpi or self.channels or self.requests)

    @property
    def active(self) -> list[PendingOp]:
        """The pending operations of MPI."""
        return [*[channel for channel in self.channels if channel.is_posted], *self.requests]

    @property
    def pending(self) -> list[MpiRequest]:
        """The pending sends, and the pending collectives that can still complete."""
        return [
            item for item in self.requests if item.is_posted and not (isinstance(item, MpiCollective) and item.lost)
        ]

    def begin(self, request: MpiRequest) -> MpiRequest:
        """Add a send or a collective that has been started."""
        self.requests.append(request)
        return request

    def progress(self) -> None:
        """Advance pending communication without waiting. Raises an error that the progress thread has met."""
        if self.thread.error is not None:
            error, self.thread.error = self.thread.error, None
            raise error
        self._poll()

    def _poll(self) -> bool:
        """Advance all communication; returns whether an operation of MPI has ended."""
        if self.host is not None:
            self.host.wait(0)
        has_ended = self._test()
        # MPICH does not look for arrivals in a test that finds a complete request, such as a short send. And the next
        # steps of a pipeline may find their segments there already.
        while has_ended and self._test():
            pass
        return has_ended

    def _test(self, backoff: Backoff | None = None) -> bool:
        """Complete operations of MPI that have ended, and return whether any has; `backoff` says how often to look."""
        has_ended = False
        if active := self.active:
            has_ended = self._test_some(active, backoff)
        elif self.uses_mpi:
            self._comm.Iprobe(self._comm.rank)  # lets MPI make progress; ANY_SOURCE would fail once a rank has died
        if self.pipelines:
            for advance in tuple(self.pipelines):
                advance()
            if has_ended and backoff:
                backoff.shorten()
        return has_ended

    def _test_some(self, active: list[PendingOp], backoff: Backoff | None) -> bool:
        requests = [item.request for item in active]
        test = requests[0].Testsome
        done = None
        try:
            if backoff is None:
                done = test(requests)
            else:
                done = backoff.poll(partial(test, requests), max(item.nbytes for item in active))
        except self.liveness.errors as error:
            self._handle_error(active, error)
        for index in done or ():
            active[index].complete()
        if self.requests:
            self.requests = [request for request in self.requests if request.is_posted]
        return bool(done)

    def _handle_error(self, active: list[PendingOp], error: Exception) -> None:
        """After an error of MPI, find out which ranks are lost, and complete the operations that can be.

        Raises `error` if no rank is lost.
        """
        if not (self.liveness.poll_failures() or self.liveness.lost):
            raise error
        for item in active:
            if item.is_posted and not isinstance(item, MpiCollective):
                with suppress(*self.liveness.errors):  # MPI reports an error once; after that, the request is complete
                    if item.request.Test():
                        item.complete()

    def abandon(self, comm: Any) -> None:
        """Wait until MPI has ended the pending collectives of `comm`, which has been revoked."""
        abandoned = [item for item in self.requests if isinstance(item, MpiCollective) and item.comm is comm]
        for item in abandoned:
            backoff = Backoff(spin=False)
            with suppress(*self.liveness.errors):  # a collective that fails has ended
                while not item.request.Test():
                    backoff.pause()
        self.requests = [item for item in self.requests if item not in abandoned]

    def _lose(self, peer: int) -> None:
        """End all pending communication with a rank that is lost."""
        for channel in self.channels:
            if channel.peer == peer:
                channel.lose()
        for request in self.requests:
            if request.peer == peer and request.is_posted:
                request.complete()
                self._unread.append(request)
        if self.host is not None:
            self.host.lose(peer)

    # Waiting.

    def wait(self, sources: Sequence[Waitable], deadline: float | None, spin: bool) -> list[Waitable]:
        """Wait until a source is ready or the clock has passed `deadline`; sleeps meanwhile, unless `spin`."""
        # A rank that can be woken does not spin first: the kernel tends to wake the receiver on the sender's core,
        # where a spinning rank would hold up the other.
        wakes = self.host is not None and not spin and all(source.wakes for source in sources)
        backoff = None if wakes and self.can_block else Backoff(spin, alert=self.has_own_core and not self._tasks)
        self.progress()  # even if a source is ready: delivered messages must not starve those on the sockets
        self._is_waiting = True  # from now on `_wake` works; sources are checked again before the first sleep
        try:
            while not (ready := [source for source in sources if source.ready]):
                remaining = math.inf if deadline is None else deadline - self.clock()
                if remaining <= 0:
                    break
                if not self.liveness.check():  # before a sleep, not when something has arrived
                    self._sleep_and_test(backoff, wakes, remaining)
            return ready
        finally:
            self._is_waiting = False

    def _sleep_and_test(self, backoff: Backoff | None, wakes: bool, remaining: float) -> None:
        """Sleep a little, then test MPI's requests; without `backoff`, there can be none.

        If none is pending and all awaited sources wake the rank, sleep until woken, for `remaining` seconds at most.
        """
        limit = min(remaining, self._max_sleep, self.liveness.interval)
        seconds = limit if backoff is None or (wakes and not self.active) else backoff.seconds()
        if backoff and backoff.alert and not seconds:
            os.sched_yield()  # other programs may have pushed the rank that is waited for onto this core
        if self.host is not None:
            self.host.wait(seconds)
        elif seconds:
            time.sleep(seconds)
        if backoff:
            self._test(backoff)

    def pause(self, backoff: Backoff) -> None:
        """One step of a polling loop outside `wait`: sleep a little, make progress, and check for lost ranks."""
        backoff.pause()
        if self.host is not None:
            self.host.wait(0)
        self._test(backoff)
        self.liveness.check()

    def flush(self, spin: bool) -> None:
        """Wait until all sends of this rank are complete, and all collectives that still can be."""
        backoff = Backoff(spin)
        while self.pending or self.pipelines:
            self.pause(backoff)

    def expect(self, task: Future[Any]) -> None:
        """Leave the core to a task on another thread, and wake this rank if it waits when that has ended."""
        self._tasks.add(task)
        task.add_done_callback(self._wake)

    def _wake(self, task: Future[Any]) -> None:
        self._tasks.discard(task)
        if self._is_waiting and self.host is not None:
            self.host.wake()

    def close(self) -> None:
        self.thread.close()
        self.liveness.close()
        if self.host is not None:
            self.host.close()


class ProgressThread(BackgroundProgress):
    """A thread that keeps collectives moving while its rank computes, since MPI moves data only when it is called.

    The thread polls only while the rank's own thread has promised to leave the transport alone.

    Args:
        poll: Advances all communication without waiting; returns whether a transfer has ended.

    Attributes:
        level: The thread level that MPI has granted, one of THREAD_LEVELS.
        error: What a poll has raised. The rank's own thread has to raise it at its next wait.
    """

    def __init__(self, poll: Callable[[], bool]) -> None:
        self._poll = poll
        self.level = "single"
        self._executor = BackgroundExecutor()
        self._changed = threading.Condition(_LOCK)
        self._is_done: Callable[[], bool] | None = None  # given within `running`
        self._pauses = 0
        self.error: BaseException | None = None

    @property
    def can_run(self) -> bool:
        """Only at "multiple": the user's code may call MPI too, and some Open MPIs grant "serialized" unsafely."""
        return self.level == "multiple"

    @contextmanager
    def running(self, is_done: Callable[[], bool]) -> Iterator[None]:
        if not self.can_run:
            yield
            return
        try:
            self._is_done = is_done
            self._executor.submit(self._keep_polling, "progress")
            yield
        finally:
            self._is_done = None  # before the wait for the lock, which a signal's exception may cut short
            with self._changed:
                self._changed.notify()

    @contextmanager
    def paused(self) -> Iterator[None]:
        if self._is_done is None:
            yield
            return
        with self._changed:
            self._pauses += 1
        try:
            yield
        finally:
            with self._changed:
                self._pauses -= 1
                self._changed.notify()

    def _keep_polling(self) -> None:
        """The lock is free only within `wait`, so whoever takes it knows that this thread is not within MPI."""
        with self._changed:
            try:
                while (is_done := self._is_done) and self.error is None:
                    if self._pauses or _has_ended(is_done):
                        self._changed.wait()
                    else:
                        self._changed.wait(BUSY_POLL_SECONDS if self._poll() else POLL_SECONDS)
            except BaseException as error:
                self.error = error

    def close(self) -> None:
        """End the thread, and drop `poll`, whose cycle with its owner would hold the memory that ranks have shared."""
        self._poll = lambda: False
        self._executor.close()


def _has_ended(is_done: Callable[[], bool]) -> bool:
    """Whether the collectives are complete, or have lost a rank, which the rank's own wait for them will raise."""
    try:
        return is_done()
    except PeerLost:
        return True
