"""A thread that keeps collectives moving while its rank computes, since MPI moves data only when it is called."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from nnlo.comm.background import BackgroundExecutor
from nnlo.comm.base import BackgroundProgress
from nnlo.errors import PeerLost

#: More frequent polls take the cores and the GIL from the computation. A poll can move a segment of each open piece.
POLL_SECONDS = 1.5e-3
#: The pause after a transfer has ended. Short messages, as those of Open MPI over TCP, move only a few at a time.
BUSY_POLL_SECONDS = 0.3e-3
#: The thread holds this lock while it calls MPI. A fork waits for it, so that the child finds it free.
_LOCK = threading.RLock()
os.register_at_fork(before=_LOCK.acquire, after_in_parent=_LOCK.release, after_in_child=_LOCK.release)


class ProgressThread(BackgroundProgress):
    """Polls on a second thread, and only while the rank's own thread has promised to leave the transport alone.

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
