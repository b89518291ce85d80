"""Shares the work of one call among threads that end with the call, so that a fork or an exit finds none idle."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable
from contextlib import suppress
from queue import Empty, SimpleQueue

from nnlo.runtime.threads import unpin_thread

Task = Callable[[], None]
THREAD_NAME = "nnlo-decode"
#: The tasks that may wait for each helper. With fewer, a helper would idle while the caller runs a task.
WAITING_TASKS = 2


def run_tasks(tasks: Iterable[Task], threads: int) -> None:
    """Run tasks on at most `threads` threads, including the calling thread.

    Only the calling thread iterates over `tasks`, and it stays only a few tasks ahead of the others.

    Raises:
        Exception: The first error of the iteration or of a task, once all threads have ended.
    """
    helpers = _Helpers(threads - 1)
    try:
        for task in tasks:
            helpers.offer(task)
            if helpers.errors:
                break
        while not helpers.errors and (waiting := helpers.take_back()):
            waiting()
    finally:
        helpers.end()
    if helpers.errors:
        raise helpers.errors[0]


class _Helpers:
    """Up to `most` threads, each of which is started only when the others do not keep up."""

    def __init__(self, most: int) -> None:
        self.errors: list[BaseException] = []
        self._most = most
        self._threads: list[threading.Thread] = []
        self._waiting: SimpleQueue[Task | None] = SimpleQueue()

    def offer(self, task: Task) -> None:
        """Leave a task to the helpers, or run it if they have enough to do."""
        if len(self._threads) < self._most and not self._waiting.empty():
            self._start_thread()
        if self._waiting.qsize() < WAITING_TASKS * self._most:
            self._waiting.put(task)
        else:
            task()

    def take_back(self) -> Task | None:
        """A task that no helper has begun; None if there is none."""
        with suppress(Empty):
            return self._waiting.get_nowait()
        return None

    def end(self) -> None:
        """Drop the waiting tasks, and wait for those that have begun."""
        while self.take_back():
            pass
        self._waiting.put(None)
        for thread in self._threads:
            thread.join()

    def _start_thread(self) -> None:
        thread = threading.Thread(target=self._work, name=THREAD_NAME, daemon=True)
        try:
            thread.start()
        except RuntimeError:  # the system allows no further thread
            self._most = len(self._threads)
        else:
            self._threads.append(thread)

    def _work(self) -> None:
        try:
            unpin_thread()
            while task := self._waiting.get():
                task()
        except BaseException as error:
            self.errors.append(error)
        else:
            self._waiting.put(None)  # for the next helper
