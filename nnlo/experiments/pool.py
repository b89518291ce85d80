"""A pool of processes that train runs, since a run on the virtual clock keeps only one core busy."""

from __future__ import annotations

import multiprocessing
import signal
import threading
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, suppress
from multiprocessing.connection import Connection
from types import TracebackType
from typing import TypeAlias

import torch

from nnlo.errors import TrainingError
from nnlo.experiments.batches import UpdateLog
from nnlo.experiments.results import RunResult, failure_result
from nnlo.experiments.runs import RunSpec
from nnlo.runtime.threads import count_read_threads, limit_read_threads

RunOutput: TypeAlias = "tuple[RunResult, UpdateLog | None]"

#: A new process takes seconds to import torch, so none is started for experiments shorter than this.
START_DELAY_SECONDS = 5.0
#: Seconds between checks, while a process starts, whether any run is left for it.
POLL_SECONDS = 0.1
KILLED_MESSAGE = "its process has ended too early, perhaps killed for want of memory: lower --processes"
#: Not forked: torch's threads do not survive that.
SPAWN_CONTEXT = multiprocessing.get_context("spawn")


def take_runs(pending: deque[RunSpec]) -> Iterator[RunSpec]:
    """Take runs from `pending` until none is left; several threads may do so."""
    while pending:
        try:
            yield pending.popleft()
        except IndexError:
            return


class RunPool:
    """A context in which further processes take runs from the queue that this process works on.

    Leaving it waits for their runs. If this process is interrupted, they are terminated.

    Args:
        count: The largest number of further processes.
        pending: The queue of runs.
        train: Trains the run of that name in another process; it must be picklable.
        on_result: Called with each run, its result and its log of updates, from several threads.
    """

    def __init__(
        self, count: int, pending: deque[RunSpec], train: Callable[[str], RunOutput], on_result: Callable[..., None]
    ) -> None:
        self._pending = pending
        self._train = train
        self._on_result = on_result
        self._closing = threading.Event()
        self._processes: list[multiprocessing.process.BaseProcess] = []
        self._count = count
        self._threads = ThreadPoolExecutor(max(1, count))
        self._futures: list[Future[None]] = []
        self._aborted = False
        self._torch_threads = torch.get_num_threads()
        self._read_threads = max(1, count_read_threads() // (1 + count))
        self._limits = ExitStack()

    def __enter__(self) -> None:
        torch.set_num_threads(max(1, self._torch_threads // (1 + self._count)))
        self._limits.enter_context(limit_read_threads(self._read_threads))
        self._futures = [self._threads.submit(self._supervise_process) for _ in range(self._count)]

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, tb: TracebackType | None) -> None:
        self._closing.set()
        try:
            if kind is None:
                for future in self._futures:
                    future.result()
        finally:  # also if this process is interrupted while it waits
            self._aborted = True
            self._pending.clear()
            for process in self._processes:
                process.terminate()
            self._threads.shutdown()
            torch.set_num_threads(self._torch_threads)
            self._limits.close()

    def _supervise_process(self) -> None:
        """Start a process and give it runs, one after another."""
        if self._closing.wait(START_DELAY_SECONDS):
            return
        connection, child_connection = SPAWN_CONTEXT.Pipe()
        process = SPAWN_CONTEXT.Process(
            target=_serve_runs,
            args=(child_connection, self._train, torch.get_num_threads(), self._read_threads),
            daemon=True,
        )
        process.start()
        self._processes.append(process)
        child_connection.close()
        with connection:
            while not connection.poll(POLL_SECONDS):
                if self._closing.is_set():
                    process.terminate()
                    return
            connection.recv()
            self._dispatch_runs(connection)
        process.join()

    def _dispatch_runs(self, connection: Connection) -> None:
        """Have the process at the other end train runs until none is left, or until it dies."""
        for run in take_runs(self._pending):
            try:
                connection.send(run.name)
                outcome: RunOutput = connection.recv()
            except (EOFError, OSError):
                if not self._aborted:
                    self._on_result(run, failure_result(run, TrainingError(KILLED_MESSAGE), virtual=True), None)
                return
            self._on_result(run, *outcome)
        connection.send(None)


def _serve_runs(connection: Connection, train: Callable[[str], RunOutput], threads: int, read_threads: int) -> None:
    """Train the runs whose names come, until None does."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the process at the other end gets it too, and ends this one
    torch.set_num_threads(threads)
    with suppress(EOFError, BrokenPipeError), limit_read_threads(read_threads):
        connection.send(None)
        while (name := connection.recv()) is not None:
            connection.send(train(name))
