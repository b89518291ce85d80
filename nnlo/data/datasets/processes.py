"""Loader processes, for a DataLoader's `num_workers`.

They are new interpreters that never initialise MPI. A fork would inherit the state of MPI and HDF5, and the spawn of
multiprocessing would run the user's script again. Each ends as soon as its rank does, however that ends.
"""

from __future__ import annotations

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
from functools import cached_property
from multiprocessing.connection import Connection, Pipe
from typing import Any

import cloudpickle
import torch

from nnlo.data.datasets import transfer
from nnlo.errors import DataError
from nnlo.logs import LOG
from nnlo.runtime.launcher import LAUNCHERS
from nnlo.torch_compat import set_worker_info

#: Seconds between two checks of a loader process whether its rank still lives.
_POLL_SECONDS = 0.2
#: Modules that were loaded from a user's files have such names, by which no other process can import them.
_USER_MODULE_PREFIX = "_nnlo_"


class LoaderProcesses:
    """Processes that each hold a copy of an object and call its methods. Each is started when it is first needed.

    Args:
        reader: The object. Its attribute `dataset` is what `torch.utils.data.get_worker_info()` shows.
        count: The number of processes.
        worker_init_fn: Called in each process with its number.
    """

    def __init__(self, reader: Any, count: int, worker_init_fn: Callable[[int], None] | None) -> None:
        self._reader = reader
        self._count = count
        self._worker_init_fn = worker_init_fn
        self._started: dict[int, _LoaderProcess] = {}
        self._lock = threading.Lock()

    @cached_property
    def count(self) -> int:
        """The number of processes; 0 if the object cannot be sent to them. Raises DataError if it has to be."""
        if not self._count:
            return 0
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
        number %= self.count
        with self._lock:
            if number not in self._started:
                self._started[number] = _LoaderProcess(self._pickle(), number, self.count)
            return self._started[number].submit(method, arguments)

    def close(self) -> None:
        """End the processes."""
        with self._lock:
            while self._started:
                self._started.popitem()[1].close()


class _LoaderProcess:
    """One process, and the thread that waits for its answers."""

    def __init__(self, payload: bytes, number: int, count: int) -> None:
        self._connection, theirs = Pipe()
        marks = ("PMI_", "PMIX_", *(launcher.mark for launcher in LAUNCHERS))
        environment = {name: value for name, value in os.environ.items() if not name.startswith(marks)}
        environment |= {"PYTHONPATH": os.pathsep.join(map(str, sys.path)), "MPI4PY_RC_INITIALIZE": "0"}
        # The signals that preempt a job are for the rank, which needs batches until it has saved its checkpoint.
        ignored = [int(number) for number in (signal.SIGINT, signal.SIGTERM, signal.SIGUSR1)]
        program = (
            f"import signal; [signal.signal(number, signal.SIG_IGN) for number in {ignored}]; "
            f"from {__name__} import serve; serve({theirs.fileno()}, {os.getpid()}, {number}, {count})"
        )
        with theirs:
            self._process = subprocess.Popen(
                [sys.executable, "-c", program], stdin=subprocess.DEVNULL, env=environment, pass_fds=[theirs.fileno()]
            )
        self._thread = ThreadPoolExecutor(1, "loading")
        self._thread.submit(self._connection.send_bytes, payload)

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


def serve(descriptor: int, parent: int, number: int, count: int) -> None:
    """The program of loader process `number` of `count`: answer the calls that the process `parent` sends."""
    threading.Thread(target=_exit_with, args=(parent,), daemon=True).start()
    torch.set_num_threads(1)
    connection = Connection(descriptor)
    reader = None
    with suppress(EOFError, OSError):
        payload = connection.recv_bytes()
        while True:
            method, arguments = connection.recv()
            try:
                if reader is None:
                    reader = _load_reader(payload, number, count)
                    payload = b""
                answer = transfer.pack((getattr(reader, method)(*arguments), None))
            except Exception as error:
                answer = transfer.pack((None, (f"{type(error).__name__}: {error}", traceback.format_exc())))
            transfer.send(connection, answer)


def _load_reader(payload: bytes, number: int, count: int) -> Any:
    reader, worker_init_fn = pickle.loads(payload)
    torch.manual_seed(number)
    set_worker_info(reader.dataset, number, count, number)
    if worker_init_fn is not None:
        worker_init_fn(number)
    return reader


def _exit_with(parent: int) -> None:
    while os.getppid() == parent:
        time.sleep(_POLL_SECONDS)
    os._exit(1)
