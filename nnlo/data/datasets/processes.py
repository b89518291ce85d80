"""Loader processes, for a DataLoader's `num_workers`.

On Linux, they are forks of their rank, and so share its memory. Where the loader or `multiprocessing` has been set to
another start method, or the dataset needs a GPU, they are new interpreters, which get a pickle (see `transfer`). From
Python 3.14 on, the first use of `multiprocessing` sets it to forkserver.
They never use MPI, and each ends as soon as its rank does, however that ends.

When `worker_init_fn` runs, the global generators and `torch.utils.data.get_worker_info().seed` have a seed that follows
from the run's `seed` and the number of the loader process. For a map-style dataset, that seed also differs between
workers, except with `collate_whole`. For an `IterableDataset`, it is the same on all workers.
"""

from __future__ import annotations

import fcntl
import gc
import multiprocessing
import os
import re
import signal
import subprocess
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import cached_property, partial
from multiprocessing import popen_fork
from multiprocessing.connection import Connection, Pipe
from multiprocessing.util import Finalize
from typing import Any, NamedTuple, NoReturn

import torch
from torch.utils.data import DataLoader, Dataset

from nnlo.data.datasets import transfer
from nnlo.data.datasets.transfer import ProcessPickle, load_in_process, pickle_for_process
from nnlo.errors import DataError, LoaderKilled
from nnlo.io_errors import raise_if_io_error
from nnlo.logs import LOG
from nnlo.runtime.clock import wait_running
from nnlo.runtime.launcher import LAUNCHERS, list_time_limit_signals, survive_time_limit
from nnlo.runtime.rng import isolated_rng
from nnlo.tensors.default_device import redirect_default_device
from nnlo.torch_compat import set_worker_info

#: Seconds between two checks of a loader process whether its rank still lives.
_POLL_SECONDS = 0.2
#: Seconds that a process gets to end its call before it is killed, since it may hold a lock that others share.
_CLOSING_SECONDS = 2.0
#: The signals that preempt a job are for the rank, which needs batches until it has saved its checkpoint.
_IGNORED_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGUSR1)
#: No library has a class of errors for a GPU that a fork cannot use. A false match only costs a second attempt.
_FORK_FAILURE = re.compile(r"fork|cuda|xpu|hip ?error", re.IGNORECASE)


class _LoaderSetup(NamedTuple):
    """What a loader process gets; see `LoaderProcesses`. Each process adds its number to `seed`."""

    reader: Any
    worker_init_fn: Callable[[int], None] | None
    seed: int = 0


class LoaderProcesses:
    """Processes that each hold a copy of an object and call its methods.

    All start at the first call, which set-up makes. Later, a fork could inherit a lock that a training thread holds, or
    a file that the dataset has opened for another loader.

    Args:
        reader: The object. Its attribute `dataset` is what `torch.utils.data.get_worker_info()` shows.
            Its `has_position` says whether an answer depends on the calls before.
        loader: Has `num_workers`, `worker_init_fn`, `timeout` and `multiprocessing_context`; None for no processes.
    """

    def __init__(self, reader: Any, loader: DataLoader[Any] | None) -> None:
        if loader is None:
            loader = DataLoader(Dataset())
        self._work = _LoaderSetup(reader, loader.worker_init_fn)
        self._count = loader.num_workers
        self._timeout = loader.timeout or None
        method = (loader.multiprocessing_context or multiprocessing).get_start_method(allow_none=True)
        self._forks = method == "fork" or (method is None and sys.platform == "linux")
        self._started: list[_LoaderProcess] = []
        self._lock = threading.Lock()

    @cached_property
    def count(self) -> int:
        """The number of processes; 0 if the object cannot be sent to them. Raises DataError if it has to be."""
        if self._forks or not self._count:
            return self._count
        try:
            pickle_for_process(self._work)
        except Exception as error:
            fault = f"num_workers={self._count}: the dataset cannot be pickled for loader processes ({error})"
            if self._work.worker_init_fn is not None:
                raise DataError(f"{fault}: open its files in worker_init_fn, or set num_workers=0") from error
            LOG.warning("%s, so each rank reads it itself: open its files on first use", fault)
            return 0
        return self._count

    def set_seed(self, seed: int) -> None:
        """Set the seed that `worker_init_fn` and torch's `get_worker_info()` see. Ends processes with another seed."""
        seed %= 2**31  # numpy.random.seed takes only 32 bits
        if seed != self._work.seed:
            self.close()
            self._work = self._work._replace(seed=seed)

    def submit(self, number: int, method: str, *arguments: Any) -> Future[Any]:
        """Call a method in the process `number` modulo `count`, after the calls that it already has."""
        with self._lock:
            if not self._started:
                self._start()
            return self._started[number % self.count].submit(method, arguments)

    def _start(self) -> None:
        pickled = None
        for number in range(self.count):
            if not self._forks and (pickled is None or not pickled.is_reusable):
                pickled = pickle_for_process(self._work)
            self._started.append(_LoaderProcess(pickled or self._work, number, self.count, self._timeout))

    @contextmanager
    def set_aside(self) -> Iterator[None]:
        """Have new processes answer the calls of the body, so that the copies in the present ones stay as they are."""
        kept = self._started
        self._started = []
        try:
            yield
        finally:
            self.close()
            self._started = kept

    def close(self) -> None:
        """End the processes."""
        with self._lock:
            while self._started:
                self._started.pop().close()


class _LoaderProcess:
    """One process, and the thread that waits for its answers. It is a new interpreter if `work` is a pickle."""

    def __init__(self, work: _LoaderSetup | ProcessPickle, number: int, count: int, timeout: float | None) -> None:
        self._number = number
        self._count = count
        self._timeout = timeout
        self._thread = ThreadPoolExecutor(1, "loading")
        self._calling = threading.Lock()
        self._start(work)
        if isinstance(work, ProcessPickle):
            self._thread.submit(self._send_work, work)

    def _start(self, work: _LoaderSetup | ProcessPickle) -> None:
        self._connection, theirs = Pipe()
        self._process: subprocess.Popen[bytes] | popen_fork.Popen
        #: The work of a fork, as long as a new interpreter could take it over.
        self._movable_work = None if isinstance(work, ProcessPickle) else work
        with theirs:
            if isinstance(work, ProcessPickle):
                self._process = _start_interpreter(work, theirs, self._number, self._count)
            else:
                program = partial(_run_fork, work, self._connection, theirs, os.getpid(), self._number, self._count)
                # Process.start() refuses to run in a pool's process, and has the rank wait for the child at its exit.
                with redirect_default_device("cpu"):  # a fork cannot use a GPU
                    self._process = popen_fork.Popen(multiprocessing.get_context("fork").Process(target=program))
        # At its exit, Python waits for its resource tracker, which waits for all children.
        self._kill_once = Finalize(None, self._process.kill, exitpriority=0)

    def _send_work(self, payload: ProcessPickle) -> None:
        """Returns once the interpreter has loaded the pickle, since its imports do not count for the timeout."""
        with suppress(EOFError, OSError):  # the next call reports the end of the process
            self._connection.send_bytes(payload.data)
            self._connection.recv_bytes()

    def submit(self, method: str, arguments: tuple[Any, ...]) -> Future[Any]:
        return self._thread.submit(self._call, method, arguments)

    def _call(self, method: str, arguments: tuple[Any, ...]) -> Any:
        result, failure = self._exchange(method, arguments)
        if failure and _FORK_FAILURE.search(failure[0]) and self._replace_fork():
            result, failure = self._exchange(method, arguments)
        if failure:
            raise_if_io_error("reading the dataset in a loader process", failure[0])
            raise RuntimeError(f"{failure[0]}\nin a loader process:\n{failure[1]}")
        if self._movable_work and self._movable_work.reader.has_position:
            self._movable_work = None
        return result

    def _exchange(self, method: str, arguments: tuple[Any, ...]) -> Any:
        with self._calling, suppress(EOFError, OSError):
            self._connection.send((method, arguments))
            if wait_running(self._connection.poll, self._timeout):
                return transfer.receive(self._connection)
            self._process.kill()  # its late answer would be taken for the answer to the next call
            raise DataError(f"a loader process has given no batch in {self._timeout} s: raise the DataLoader's timeout")
        code = self._process.wait() or 0
        kind = LoaderKilled if code < 0 else DataError
        fault = f"a loader process has ended with code {code}"
        raise kind(f"{fault}: if memory is short, lower num_workers; with 0, you see the cause")

    def _replace_fork(self) -> bool:
        """Start a new interpreter in place of a fork; False if that is not possible."""
        if self._movable_work is None:
            return False
        try:
            payload = pickle_for_process(self._movable_work)
        except Exception as error:
            LOG.warning("the dataset fails in a fork, and cannot be pickled (%s): set num_workers=0", error)
            return False
        self._end()
        self._start(payload)
        self._send_work(payload)
        return True

    def _end(self) -> None:
        self._kill_once()
        self._process.wait()
        self._connection.close()

    def close(self) -> None:
        self._thread.shutdown(wait=False, cancel_futures=True)
        is_idle = self._calling.acquire(timeout=_CLOSING_SECONDS)
        self._process.kill()
        if is_idle:
            self._calling.release()
        self._thread.shutdown()
        self._end()


def _start_interpreter(work: ProcessPickle, connection: Connection, number: int, count: int) -> subprocess.Popen[bytes]:
    marks = ("PMI_", "PMIX_", *(launcher.mark for launcher in LAUNCHERS))
    environment = {name: value for name, value in os.environ.items() if not name.startswith(marks)}
    environment |= {"PYTHONPATH": os.pathsep.join(map(str, sys.path)), "MPI4PY_RC_INITIALIZE": "0"}
    descriptor = connection.fileno()
    ignored = [int(each) for each in (*_IGNORED_SIGNALS, *list_time_limit_signals())]
    program = (
        f"import signal; [signal.signal(number, signal.SIG_IGN) for number in {ignored}]; "
        f"from {__name__} import run_interpreter; run_interpreter({descriptor}, {os.getpid()}, {number}, {count})"
    )
    command = [sys.executable, "-c", program]
    return subprocess.Popen(
        command, stdin=subprocess.DEVNULL, env=environment, pass_fds=[descriptor, *work.descriptors]
    )


def run_interpreter(descriptor: int, parent: int, number: int, count: int) -> None:
    """The program of a new interpreter, whose first message is the pickle of its work."""
    connection = Connection(descriptor)

    def load() -> Any:
        try:
            return load_in_process(connection.recv_bytes())
        finally:
            connection.send_bytes(b"")

    with suppress(EOFError, OSError):
        _serve(load, connection, parent, number, count)


def _run_fork(
    work: _LoaderSetup, ranks_end: Connection, own_end: Connection, parent: int, number: int, count: int
) -> NoReturn:
    gc.freeze()  # a collection would copy the rank's pages, and run the finalizers of the rank's garbage
    for ignored in _IGNORED_SIGNALS:
        signal.signal(ignored, signal.SIG_IGN)
    survive_time_limit()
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


def _serve(load: Callable[[], _LoaderSetup], connection: Connection, parent: int, number: int, count: int) -> NoReturn:
    """As loader process `number` of `count`, answer the calls of the process `parent`. Raises EOFError at their end."""
    threading.Thread(target=_exit_with, args=(parent,), daemon=True).start()
    torch.set_num_threads(1)
    try:
        reader, worker_init_fn, seed = load()
        reader.is_in_process = True
        set_worker_info(reader.dataset, number, count, seed + number)
        if worker_init_fn is not None:
            with isolated_rng(seed + number):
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
