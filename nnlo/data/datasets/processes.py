"""Loader processes, for a DataLoader's `num_workers`.

They are forks of their rank, as torch's are on Linux, and so share its memory. Where the user or the system has another
start method, they are new interpreters, which get a pickle and do not run the user's script again. They never use MPI,
and each ends as soon as its rank does, however that ends.
"""

from __future__ import annotations

import fcntl
import gc
import multiprocessing
import os
import pickle
import signal
import subprocess
import sys
import threading
import time
import traceback
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from functools import cached_property, partial
from multiprocessing import popen_fork
from multiprocessing.connection import Connection, Pipe
from typing import Any, NoReturn, TypeAlias

import cloudpickle
import torch

from nnlo.data.datasets import transfer
from nnlo.errors import DataError
from nnlo.logs import LOG
from nnlo.runtime.launcher import LAUNCHERS
from nnlo.runtime.rng import isolated_rng
from nnlo.torch_compat import set_worker_info

#: Seconds between two checks of a loader process whether its rank still lives.
_POLL_SECONDS = 0.2
#: Modules that were loaded from a user's files have such names, by which no other process can import them.
_USER_MODULE_PREFIX = "_nnlo_"
#: The signals that preempt a job are for the rank, which needs batches until it has saved its checkpoint.
_IGNORED_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGUSR1)

#: The object whose methods a process calls, and the `worker_init_fn`.
_Work: TypeAlias = tuple[Any, Callable[[int], None] | None]


class LoaderProcesses:
    """Processes that each hold a copy of an object and call its methods.

    All start at the first call, which set-up makes. Later, a fork could inherit a lock that a training thread holds, or
    a file that the dataset has opened for another loader.

    Args:
        reader: The object. Its attribute `dataset` is what `torch.utils.data.get_worker_info()` shows.
        count: The number of processes.
        worker_init_fn: Called in each process with its number.
        context: The DataLoader's `multiprocessing_context`.
    """

    def __init__(
        self, reader: Any, count: int, worker_init_fn: Callable[[int], None] | None, context: Any = None
    ) -> None:
        self._reader = reader
        self._count = count
        self._worker_init_fn = worker_init_fn
        method = (context or multiprocessing).get_start_method(allow_none=True)
        self._forks = method == "fork" or (method is None and sys.platform == "linux")
        self._started: list[_LoaderProcess] = []
        self._lock = threading.Lock()

    @cached_property
    def count(self) -> int:
        """The number of processes; 0 if the object cannot be sent to them. Raises DataError if it has to be."""
        if self._forks or not self._count:
            return self._count
        try:
            self._pickle()
        except Exception as error:
            fault = f"num_workers={self._count}: the dataset cannot be pickled for loader processes ({error})"
            if self._worker_init_fn is not None:
                raise DataError(f"{fault}: open its files in worker_init_fn, or set num_workers=0") from error
            LOG.warning("%s, so each rank reads it itself: open its files on first use", fault)
            return 0
        return self._count

    def _pickle(self) -> bytes:
        for name, module in list(sys.modules.items()):
            if name.startswith(_USER_MODULE_PREFIX):
                cloudpickle.register_pickle_by_value(module)
        return bytes(cloudpickle.dumps((self._reader, self._worker_init_fn)))

    def submit(self, number: int, method: str, *arguments: Any) -> Future[Any]:
        """Call a method in the process `number` modulo `count`, after the calls that it already has."""
        with self._lock:
            if not self._started:
                work = (self._reader, self._worker_init_fn) if self._forks else self._pickle()
                for new in range(self.count):
                    self._started.append(_LoaderProcess(work, new, self.count))
            return self._started[number % self.count].submit(method, arguments)

    def close(self) -> None:
        """End the processes."""
        with self._lock:
            while self._started:
                self._started.pop().close()


class _LoaderProcess:
    """One process, and the thread that waits for its answers. It is a new interpreter if `work` is a pickle."""

    def __init__(self, work: _Work | bytes, number: int, count: int) -> None:
        self._connection, theirs = Pipe()
        self._thread = ThreadPoolExecutor(1, "loading")
        self._process: subprocess.Popen[bytes] | popen_fork.Popen
        with theirs:
            if isinstance(work, bytes):
                self._process = _start_interpreter(theirs, number, count)
                self._thread.submit(self._connection.send_bytes, work)
            else:
                program = partial(_run_fork, work, self._connection, theirs, os.getpid(), number, count)
                # Process.start() refuses to run in a pool's process, and has the rank wait for the child at its exit.
                self._process = popen_fork.Popen(multiprocessing.get_context("fork").Process(target=program))

    def submit(self, method: str, arguments: tuple[Any, ...]) -> Future[Any]:
        return self._thread.submit(self._call, method, arguments)

    def _call(self, method: str, arguments: tuple[Any, ...]) -> Any:
        try:
            self._connection.send((method, arguments))
            result, failure = transfer.receive(self._connection)
        except (EOFError, OSError):
            fault = f"a loader process has ended with code {self._process.wait()}"
            raise DataError(f"{fault}: if memory is short, lower num_workers; with 0, you see the cause") from None
        if failure:
            raise RuntimeError(f"{failure[0]}\nin a loader process:\n{failure[1]}")
        return result

    def close(self) -> None:
        self._process.kill()
        self._process.wait()
        self._thread.shutdown(cancel_futures=True)
        self._connection.close()


def _start_interpreter(connection: Connection, number: int, count: int) -> subprocess.Popen[bytes]:
    marks = ("PMI_", "PMIX_", *(launcher.mark for launcher in LAUNCHERS))
    environment = {name: value for name, value in os.environ.items() if not name.startswith(marks)}
    environment |= {"PYTHONPATH": os.pathsep.join(map(str, sys.path)), "MPI4PY_RC_INITIALIZE": "0"}
    descriptor = connection.fileno()
    program = (
        f"import signal; [signal.signal(number, signal.SIG_IGN) for number in {list(map(int, _IGNORED_SIGNALS))}]; "
        f"from {__name__} import run_interpreter; run_interpreter({descriptor}, {os.getpid()}, {number}, {count})"
    )
    command = [sys.executable, "-c", program]
    return subprocess.Popen(command, stdin=subprocess.DEVNULL, env=environment, pass_fds=[descriptor])


def run_interpreter(descriptor: int, parent: int, number: int, count: int) -> None:
    """The program of a new interpreter, whose first message is the pickle of its work."""
    connection = Connection(descriptor)
    with suppress(EOFError, OSError):
        pickles = [connection.recv_bytes()]  # a list, so that loading frees the bytes
        _serve(lambda: pickle.loads(pickles.pop()), connection, parent, number, count)


def _run_fork(
    work: _Work, ranks_end: Connection, own_end: Connection, parent: int, number: int, count: int
) -> NoReturn:
    gc.freeze()  # a collection would copy the rank's pages, and run the finalizers of the rank's garbage
    for ignored in _IGNORED_SIGNALS:
        signal.signal(ignored, signal.SIG_IGN)
    ranks_end.close()
    _unshare_file_positions()
    with suppress(EOFError, OSError):
        _serve(lambda: work, own_end, parent, number, count)
    os._exit(0)


def _unshare_file_positions() -> None:
    """Reopen the files that are open for reading; else a seek in one process would misplace the reads of the others."""
    for descriptor in map(int, os.listdir("/dev/fd")):
        path = f"/dev/fd/{descriptor}"
        with suppress(OSError):
            if os.path.isfile(path) and fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE == os.O_RDONLY:
                with open(path, "rb", buffering=0) as file:
                    file.seek(os.lseek(descriptor, 0, os.SEEK_CUR))
                    os.dup2(file.fileno(), descriptor, os.get_inheritable(descriptor))


def _serve(load: Callable[[], _Work], connection: Connection, parent: int, number: int, count: int) -> NoReturn:
    """As loader process `number` of `count`, answer the calls of the process `parent`. Raises EOFError at their end."""
    threading.Thread(target=_exit_with, args=(parent,), daemon=True).start()
    torch.set_num_threads(1)
    try:
        reader, worker_init_fn = load()
        set_worker_info(reader.dataset, number, count, number)
        if worker_init_fn is not None:
            with isolated_rng(number):
                worker_init_fn(number)
    except Exception as error:
        while True:
            connection.recv()
            transfer.send(connection, _pack_failure(error))
    while True:
        method, arguments = connection.recv()
        try:
            answer = transfer.pack((getattr(reader, method)(*arguments), None))
        except Exception as error:
            answer = _pack_failure(error)
        transfer.send(connection, answer)


def _pack_failure(error: Exception) -> transfer.PackedValue:
    return transfer.pack((None, (f"{type(error).__name__}: {error}", "".join(traceback.format_exception(error)))))


def _exit_with(parent: int) -> None:
    while os.getppid() == parent:
        time.sleep(_POLL_SECONDS)
    os._exit(1)
