"""Threads for background work, such as reading and validation: one thread per name."""

from __future__ import annotations

import atexit
import os
import sys
import threading
import time
import weakref
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from queue import SimpleQueue
from typing import Any, TypeVar

import torch

from nnlo.comm.base import Task
from nnlo.runtime.forks import EndForks
from nnlo.tensors.default_device import for_other_thread

T = TypeVar("T")

#: Added to the niceness of the process: only root may go below that.
NICENESS = 10
#: How long a process that exits waits for work under way.
EXIT_SECONDS = 5.0

_Order = tuple[Callable[[], Any], Future[Any]]
_threads: weakref.WeakKeyDictionary[threading.Thread, SimpleQueue[_Order | None]] = weakref.WeakKeyDictionary()


class ThreadTask(Task[T]):
    """A task that runs on another thread."""

    def __init__(self, future: Future[T], wakes: bool = False) -> None:
        self.future = future
        self.wakes = wakes

    @property
    def ready(self) -> bool:
        return self.future.done()

    def result(self) -> T:
        return self.future.result()


def run_now(work: Callable[[], T]) -> Task[T]:
    """Run `work` on this thread; returns a task that has ended."""
    future: Future[T] = Future()
    future.set_result(work())
    return ThreadTask(future)


class BackgroundExecutor:
    """Runs work on threads that yield to training: one torch thread each, and low priority for "validation".

    Unlike with the threads of `concurrent.futures`, the process can exit while work hangs, as a validation may.
    """

    def __init__(self) -> None:
        self._queues: dict[str, SimpleQueue[_Order | None]] = {}
        self._closed = threading.Event()
        self._end_threads = weakref.finalize(self, _end_threads, self._queues, self._closed)

    def submit(self, work: Callable[[], T], name: str) -> Future[T]:
        """Queue `work` on the thread of this name, which is started on first use."""
        if name not in self._queues:
            self._queues[name] = SimpleQueue()
            arguments = (self._queues[name], self._closed, name == "validation")
            thread = threading.Thread(target=_serve, args=arguments, name=name, daemon=True)
            _threads[thread] = self._queues[name]
            thread.start()
        future: Future[T] = Future()
        self._queues[name].put((for_other_thread(work), future))
        return future

    def close(self) -> None:
        """Cancel the work that has not begun, without waiting for the rest."""
        self._end_threads()


def _end_threads(queues: dict[str, SimpleQueue[_Order | None]], closed: threading.Event) -> None:
    closed.set()
    for queue in queues.values():
        queue.put(None)


def _serve(queue: SimpleQueue[_Order | None], closed: threading.Event, niced: bool) -> None:
    torch.get_num_threads()  # torch initialises a thread at its first call, which could undo the next line
    torch.set_num_threads(1)
    if niced and sys.platform == "linux":  # elsewhere, all threads of a process have one priority
        with suppress(OSError):  # a sandbox may forbid it
            os.nice(NICENESS)
    while order := queue.get():
        if closed.is_set():
            order[1].cancel()
        _run(*order)
        del order  # which holds the memory of its work


def _run(work: Callable[[], Any], future: Future[Any]) -> None:
    if future.set_running_or_notify_cancel():
        try:
            with EndForks():
                future.set_result(work())
        except BaseException as error:
            future.set_exception(error)


@atexit.register
def _wait_for_threads() -> None:
    """Give work a moment to end: a thread that is still within torch when Python exits may crash the process."""
    deadline = time.monotonic() + EXIT_SECONDS
    for thread, queue in list(_threads.items()):
        queue.put(None)
        thread.join(max(0.0, deadline - time.monotonic()))
