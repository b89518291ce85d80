"""Processes that train runs beside this one, since a run on the virtual clock keeps only one core busy."""

from __future__ import annotations

import multiprocessing
import signal
import threading
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from multiprocessing.connection import Connection
from types import TracebackType
from typing import TypeAlias

import torch

from nnlo.errors import TrainingError
from nnlo.experiments.batches import Batches
from nnlo.experiments.results import Result, failed
from nnlo.experiments.runs import Run
from nnlo.runtime.threads import allowed_cores

Trained: TypeAlias = "tuple[Result, Batches | None]"

#: A new process takes seconds to import torch, so none is started for experiments that are over by then.
LEAD = 5.0
#: Seconds between checks whether the runs have run out before such a process is ready.
LOOK = 0.1
KILLED = "its process has ended too early, perhaps killed for want of memory: lower --processes"
#: Not forked: torch's threads do not survive that.
FRESH = multiprocessing.get_context("spawn")


def taken(left: deque[Run]) -> Iterator[Run]:
    """Take runs from `left` until none is left; several threads may do so."""
    while left:
        try:
            yield left.popleft()
        except IndexError:
            return


class Helpers:
    """While this context is open, up to `count` processes take runs from `left`, too; at its end, they are done.

    train: trains the run of that name in another process, and has to be picklable. keep: called with each result, from
    several threads. If this process is interrupted, the others end as well.
    """

    def __init__(
        self, count: int, left: deque[Run], train: Callable[[str], Trained], keep: Callable[..., None]
    ) -> None:
        self._left, self._train, self._keep, self._over = left, train, keep, threading.Event()
        self._processes: list[multiprocessing.process.BaseProcess] = []
        self._count, self._threads = count, ThreadPoolExecutor(max(1, count))
        self._helping: list[Future[None]] = []
        self._given_up = False
        self._cores = torch.get_num_threads()

    def __enter__(self) -> None:
        torch.set_num_threads(max(1, self._cores // (1 + self._count)))
        self._helping = [self._threads.submit(self._help) for _ in range(self._count)]

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, tb: TracebackType | None) -> None:
        self._over.set()
        try:
            for one in self._helping if kind is None else ():
                one.result()
        finally:  # also if this process is interrupted while it waits
            self._given_up = True
            self._left.clear()
            for process in self._processes:
                process.terminate()
            self._threads.shutdown()
            torch.set_num_threads(self._cores)

    def _help(self) -> None:
        """Start a process and give it runs, one after another."""
        if self._over.wait(LEAD):
            return
        ours, theirs = FRESH.Pipe()
        process = FRESH.Process(target=serve, args=(theirs, self._train, torch.get_num_threads()), daemon=True)
        process.start()
        self._processes.append(process)
        theirs.close()
        with ours:
            while not ours.poll(LOOK):
                if self._over.is_set():
                    process.terminate()
                    return
            ours.recv()
            self._hand_out(ours)
        process.join()

    def _hand_out(self, connection: Connection) -> None:
        """Have the process at the other end train runs until none is left, or until it dies."""
        for one in taken(self._left):
            try:
                connection.send(one.name)
                found: Trained = connection.recv()
            except (EOFError, OSError):
                if not self._given_up:
                    self._keep(one, failed(one, TrainingError(KILLED), True), None)
                return
            self._keep(one, *found)
        connection.send(None)


def serve(connection: Connection, train: Callable[[str], Trained], threads: int) -> None:
    """Train the runs whose names come, until None does."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the process at the other end gets it too, and ends this one
    torch.set_num_threads(threads)
    with suppress(EOFError, BrokenPipeError):
        connection.send(None)
        while (name := connection.recv()) is not None:
            connection.send(train(name))


def cores() -> int:
    """How many cores this process may use."""
    return len(allowed_cores())
