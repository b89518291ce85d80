"""Loader processes, for a DataLoader's `num_workers`.

As in torch, each pass over a loader has new processes, unless it has `persistent_workers`. They are forks of a
template: a process that the set-up starts, and that holds the dataset but never reads a sample. So each pass begins
with an unchanged dataset, and the rank need not fork while its threads may hold locks. The template calls `set_epoch`
before it forks, as the main process of a plain loop does.

On Linux, the template is a fork of its rank, and so shares its memory. Where the loader or `multiprocessing` has been
set to another start method, it is a new interpreter, which gets a pickle (see `transfer`). From Python 3.14 on, the
first use of `multiprocessing` sets that to forkserver. If the dataset does not work in a fork, as when it needs a GPU,
a new interpreter keeps only the pickle, and each loader process loads it.
None of these processes uses MPI, and each ends as soon as its rank does, however that ends.

When `worker_init_fn` runs, the global generators and `torch.utils.data.get_worker_info().seed` have a seed that follows
from the run's `seed`, the number of the loader process and, in training, the epoch. For a map-style dataset, that seed
also differs between workers, except with `collate_whole`. For an `IterableDataset`, it is the same on all workers.
"""

from __future__ import annotations

import multiprocessing
import os
import re
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import cached_property, partial
from multiprocessing import popen_fork
from multiprocessing.connection import Connection, Pipe
from multiprocessing.util import Finalize
from typing import Any
from weakref import WeakSet

import torch.distributed as dist
from torch.utils.data import DataLoader, Dataset

from nnlo.data.datasets import transfer
from nnlo.data.datasets.template import (
    EpochStart,
    LoaderSetup,
    ProcessSetup,
    end_process,
    run_fork,
    start_fork,
    start_interpreter,
)
from nnlo.data.datasets.transfer import ProcessPickle, pickle_for_process
from nnlo.data.loader import mix_seed
from nnlo.errors import DataError, LoaderKilled
from nnlo.io_errors import raise_if_io_error
from nnlo.logs import LOG
from nnlo.runtime.clock import wait_running
from nnlo.tensors.default_device import redirect_default_device

#: Seconds that a process gets to end its call before it is killed, since it may hold a lock that others share.
_CLOSING_SECONDS = 2.0
#: No library has a class of errors for a GPU that a fork cannot use. A false match only costs a second attempt.
_FORK_FAILURE = re.compile(r"fork|cuda|xpu|hip ?error", re.IGNORECASE)


class LoaderProcesses:
    """Starts the processes of a loader, which each hold a copy of an object and call its methods.

    The template starts with the first pass, which the set-up makes. Later, a fork could inherit a lock that a training
    thread holds, or a file that the dataset has opened for another loader.

    Args:
        reader: The object. Its attribute `dataset` is what `torch.utils.data.get_worker_info()` shows.
            Its `has_position` says whether an answer depends on the calls before.
        loader: Has the settings, such as `num_workers` and `worker_init_fn`; None for no processes.

    Attributes:
        seed: A seed for passes that is the same on all workers.
        are_persistent: Whether processes serve more than one pass.
        is_shared: Whether several virtual ranks read through this object. One may then begin an epoch that another has
            left, so each loader process calls `set_epoch` for all epochs up to its own.
    """

    def __init__(self, reader: Any, loader: DataLoader[Any] | None) -> None:
        if loader is None:
            loader = DataLoader(Dataset())
        self.seed = 0
        self.is_shared = False
        self.are_persistent = loader.persistent_workers
        self._work = LoaderSetup(reader, loader.worker_init_fn)
        self._count = loader.num_workers
        self._timeout = loader.timeout or None
        method = (loader.multiprocessing_context or multiprocessing).get_start_method(allow_none=True)
        self._forks = method == "fork" or (method is None and sys.platform == "linux")
        self._lock = threading.RLock()
        self._group: tuple[int, int] | None = None
        self._forget()

    def _forget(self) -> None:
        self._template: _Template | None = None
        self._epochs: tuple[EpochStart, ...] = ()
        self._persistent: dict[int, LoaderPass] = {}  # by their seeds, since virtual ranks share this object
        self._trials: LoaderPass | None = None
        self._running: WeakSet[_LoaderProcess] = WeakSet()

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

    def begin_pass(self, seed: int, start: EpochStart | None = None) -> LoaderPass:
        """Return the processes for a pass over the dataset, which end once the pass is dropped and has answered.

        Args:
            seed: Gives the seeds that `worker_init_fn` and torch's `get_worker_info()` see.
            start: The epoch, if the pass is for training.
        """
        with self._lock:
            self._trials = None
            if self.are_persistent and seed in self._persistent:
                return self._persistent[seed]
            if start and (not self._epochs or start.epoch > self._epochs[-1].epoch):
                self._epochs += (start,)
            own_seed = mix_seed(seed, start.epoch) if start and not self.are_persistent else seed
            epochs = tuple(each for each in self._epochs if not start or each.epoch <= start.epoch)
            processes = self._start_pass(own_seed, self.count, epochs)
            if self.are_persistent:
                self._persistent[seed] = processes
            return processes

    def submit_trial(self, method: str, *arguments: Any) -> Future[Any]:
        """Call a method outside any pass, in a process of its own, so that no pass sees what the call changes."""
        with self._lock:
            if self._trials is None:
                self._trials = self._start_pass(self.seed, 1, self._epochs)
            return self._trials.submit(0, method, *arguments)

    def _start_pass(self, seed: int, processes: int, epochs: tuple[EpochStart, ...]) -> LoaderPass:
        seed %= 2**31  # numpy.random.seed takes only 32 bits
        setups = [
            ProcessSetup(number, self.count, seed + number, epochs, not self.is_shared, self._group)
            for number in range(processes)
        ]
        return LoaderPass(partial(self._start_processes, setups))

    def start_template(self) -> None:
        """Start the template, if the loader has processes. Call this before the rank starts threads of a library."""
        with self._lock:
            if self._template is None and self.count:
                self._template = _Template(self._work if self._forks else pickle_for_process(self._work))

    def _start_processes(self, setups: list[ProcessSetup]) -> list[_LoaderProcess]:
        with self._lock:
            self.start_template()
            assert self._template is not None
            has_position = self._work.reader.has_position
            processes = [
                _LoaderProcess(self._template, setup, self._timeout, self._replace_template, has_position)
                for setup in setups
            ]
            self._running.update(processes)
            return processes

    def _replace_template(self) -> _Template | None:
        """Return a template whose forks each load the dataset themselves; None if it cannot be pickled."""
        with self._lock:
            if self._template is not None and self._template.has_dataset:
                try:
                    pickled = pickle_for_process(self._work)
                except Exception as error:
                    LOG.warning("the dataset fails in a fork, and cannot be pickled (%s): set num_workers=0", error)
                    return None
                self._template = _Template(pickled, has_dataset=False)
            return self._template

    def show_group(self) -> None:
        """Have new processes see this rank's place in torch's default group, as forks of the rank would now."""
        self._persistent = {}
        self._group = (dist.get_rank(), dist.get_world_size()) if self._forks else None

    @contextmanager
    def trying_group(self) -> Iterator[None]:
        """Give the passes of the body processes of their own, as after `show_group`."""
        kept = self._persistent, self._group
        self.show_group()
        try:
            yield
        finally:
            self._persistent, self._group = kept

    def close(self) -> None:
        """End the processes. A later call starts others."""
        with self._lock:
            template, running = self._template, list(self._running)
            self._forget()
        for process in running:
            process.close()
        for each in filter(None, {template, *(process.template for process in running)}):
            each.close()
        for process in running:
            process.join()


class LoaderPass:
    """The processes of one pass over a dataset; see `LoaderProcesses.begin_pass`."""

    def __init__(self, start: Callable[[], list[_LoaderProcess]]) -> None:
        self._start = start
        self._processes = start()

    def submit(self, number: int, method: str, *arguments: Any) -> Future[Any]:
        """Call a method in the process `number`, modulo their count, after the calls that it already has."""
        if self._processes[0].is_closed:
            self._processes = self._start()
        return self._processes[number % len(self._processes)].submit(method, arguments)


class _Template:
    """The process that forks loader processes, and the thread that asks it to, in the order of the epochs.

    It is a new interpreter if `work` is a pickle. Unless it `has_dataset`, it leaves the pickle to its forks.
    """

    def __init__(self, work: LoaderSetup | ProcessPickle, has_dataset: bool = True) -> None:
        self.has_dataset = has_dataset
        self._thread = ThreadPoolExecutor(1, "loading")
        self._connection, theirs = Pipe()
        self._process: subprocess.Popen[bytes] | popen_fork.Popen
        with theirs:
            if isinstance(work, ProcessPickle):
                self._process = start_interpreter(work, theirs, has_dataset)
                self._thread.submit(self._connection.send_bytes, work.data)
            else:
                with redirect_default_device("cpu"):  # a fork cannot use a GPU
                    self._process = start_fork(partial(run_fork, work, self._connection, theirs, os.getpid()))
        # At its exit, Python waits for its resource tracker, which waits for all children.
        self._end_once = Finalize(self, end_process, (self._process,), exitpriority=0)

    def fork(self, setup: ProcessSetup) -> Future[tuple[int, Connection]]:
        """Start a loader process. The result is its id and the connection to it."""
        return self._thread.submit(self._fork, setup)

    def _fork(self, setup: ProcessSetup) -> tuple[int, Connection]:
        self._connection.send(setup)
        return self._connection.recv(), Connection(transfer.receive_descriptor(self._connection))

    def kill(self, child: Future[tuple[int, Connection]]) -> int:
        """End a loader process, unless it has ended. Returns its exit code, or else that of the template."""
        return self._thread.submit(self._kill, child).result()

    def _kill(self, child: Future[tuple[int, Connection]]) -> int:
        with suppress(EOFError, OSError):
            self._connection.send(child.result()[0])
            return int(self._connection.recv())
        self._end_once()
        return self._process.wait() or 0

    def close(self) -> None:
        """End the template and, unless it hangs in the user's code, wait for the end of its loader processes."""
        with suppress(TimeoutError, OSError):
            self._thread.submit(self._connection.send, None).result(_CLOSING_SECONDS)
            self._connection.poll(_CLOSING_SECONDS)
        self._end_once()
        self._thread.shutdown()
        self._connection.close()


class _LoaderProcess:
    """One loader process, and the thread that waits for its answers.

    Once this object is dropped and has no more calls, the process finds its connection closed, and ends.
    """

    def __init__(
        self,
        template: _Template,
        setup: ProcessSetup,
        timeout: float | None,
        replace_template: Callable[[], _Template | None],
        has_position: bool,
    ) -> None:
        self.template = template
        self.setup = setup
        self.timeout = timeout
        self.replace_template = replace_template
        self.has_position = has_position
        self._thread = ThreadPoolExecutor(1, "loading")
        self._calling = threading.Lock()
        self.is_closed = False
        self._start(self.template)

    def _start(self, template: _Template) -> None:
        self.template = template
        self._child = template.fork(self.setup)
        self._is_ready = False
        #: Whether a process that loads the dataset itself could take over.
        self._is_movable = template.has_dataset

    def submit(self, method: str, arguments: tuple[Any, ...]) -> Future[Any]:
        return self._thread.submit(self._call, method, arguments)

    def _call(self, method: str, arguments: tuple[Any, ...]) -> Any:
        result, failure = self._exchange(method, arguments)
        if failure and self._is_movable and _FORK_FAILURE.search(failure[0]) and (other := self.replace_template()):
            self._start(other)
            result, failure = self._exchange(method, arguments)
        if failure:
            raise_if_io_error("reading the dataset in a loader process", failure[0])
            raise RuntimeError(f"{failure[0]}\nin a loader process:\n{failure[1]}")
        self._is_movable &= not self.has_position
        return result

    def _exchange(self, method: str, arguments: tuple[Any, ...]) -> Any:
        with self._calling, suppress(EOFError, OSError):
            _, connection = self._child.result()
            if not self._is_ready:  # the time of its imports does not count for the timeout
                connection.recv_bytes()
                self._is_ready = True
            connection.send((method, arguments))
            if wait_running(connection.poll, self.timeout):
                return transfer.receive(connection)
            self.template.kill(self._child)  # its late answer would be taken for that to the next call
            raise DataError(f"a loader process has given no batch in {self.timeout} s: raise the DataLoader's timeout")
        code = self.template.kill(self._child)
        kind = LoaderKilled if code < 0 else DataError
        fault = f"a loader process has ended with code {code}"
        raise kind(f"{fault}: if memory is short, lower num_workers; with 0, you see the cause")

    def close(self) -> None:
        """Drop the calls that have not begun, and give the present call time to end. The template ends the process."""
        self.is_closed = True
        self._thread.shutdown(wait=False, cancel_futures=True)
        if self._calling.acquire(timeout=_CLOSING_SECONDS):
            self._calling.release()

    def join(self) -> None:
        """Wait for the thread, once the process has ended."""
        self._thread.shutdown()
