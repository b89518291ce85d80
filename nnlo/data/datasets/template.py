"""The programs of a template and of its loader processes; see `processes`, which starts and calls them."""

from __future__ import annotations

import fcntl
import gc
import multiprocessing
import os
import signal
import stat
import subprocess
import sys
import threading
import time
import traceback
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from multiprocessing import popen_fork
from multiprocessing.connection import Connection, Pipe
from pathlib import Path
from typing import Any, NamedTuple, NoReturn

import numpy.random  # noqa: F401 - NumPy loads it on first use, which each loader process would pay for
import torch
import torch.distributed as dist

from nnlo.data.buffer import run_now
from nnlo.data.datasets import transfer
from nnlo.data.datasets.transfer import ProcessPickle, load_in_process
from nnlo.runtime.launcher import LAUNCHERS, list_time_limit_signals, survive_time_limit
from nnlo.runtime.rng import isolated_rng
from nnlo.runtime.worker_info import WorkerContext, WorkerInfo
from nnlo.torch_compat import set_worker_info

#: Seconds between two checks of a loader process whether its rank still lives.
_POLL_SECONDS = 0.2
#: The signals that preempt a job are for the rank, which needs batches until it has saved its checkpoint.
_IGNORED_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGUSR1)
_BLOCKING = (signal.SIG_BLOCK, signal.SIG_UNBLOCK)
_NO_BACKEND = "loader"


class LoaderSetup(NamedTuple):
    """What a template holds for its loader processes; see `LoaderProcesses`."""

    reader: Any
    worker_init_fn: Callable[[int], None] | None


class EpochStart(NamedTuple):
    """A call of the dataset's `set_epoch`, with the seed of its random draws and the place in the training."""

    epoch: int
    seed: int
    info: WorkerInfo | None

    def tell(self, reader: Any) -> None:
        """Make the call."""
        with isolated_rng(self.seed, for_data=True), WorkerContext(lambda: self.info):
            reader.set_epoch(self.epoch)


class ProcessSetup(NamedTuple):
    """A request to the template for loader process `number` of `total`.

    The dataset is first told the `epochs`: in the template if the request `advances_template`, else in the new process.
    With a `group`, the process has that rank and world size in torch.distributed.
    """

    number: int
    total: int
    seed: int
    epochs: tuple[EpochStart, ...]
    advances_template: bool
    group: tuple[int, int] | None = None


def end_process(process: subprocess.Popen[bytes] | popen_fork.Popen) -> None:
    """Kill a process, and wait for its end."""
    process.kill()
    process.wait()


def start_fork(program: Callable[[], object]) -> popen_fork.Popen:
    """Run `program` in a fork of this process."""
    # Process.start() refuses to run in a pool's process, and has the parent wait for the child at its exit.
    return popen_fork.Popen(multiprocessing.get_context("fork").Process(target=program))


def start_interpreter(work: ProcessPickle, connection: Connection, loads: bool) -> subprocess.Popen[bytes]:
    """Start a template that is a new interpreter, outside the MPI job. If it `loads`, it unpickles the dataset."""
    marks = ("PMI_", "PMIX_", *(launcher.mark for launcher in LAUNCHERS))
    environment = {name: value for name, value in os.environ.items() if not name.startswith(marks)}
    environment |= {"PYTHONPATH": os.pathsep.join(map(str, sys.path)), "MPI4PY_RC_INITIALIZE": "0"}
    descriptor = connection.fileno()
    ignored = [int(each) for each in (*_IGNORED_SIGNALS, *list_time_limit_signals())]
    program = (
        f"import signal; [signal.signal(number, signal.SIG_IGN) for number in {ignored}]; "
        f"from {__name__} import run_interpreter; run_interpreter({descriptor}, {os.getpid()}, {loads})"
    )
    command = [sys.executable, "-c", program]
    return subprocess.Popen(
        command, stdin=subprocess.DEVNULL, env=environment, pass_fds=[descriptor, *work.descriptors]
    )


def run_interpreter(descriptor: int, parent: int, loads: bool) -> None:
    """The program of a template that is a new interpreter. Its first message is the pickle of its work."""
    connection = Connection(descriptor)
    _follow_parent(parent)
    with suppress(EOFError, OSError):
        load: Callable[[], LoaderSetup] = partial(load_in_process, connection.recv_bytes())
        if loads:
            load = run_now(partial(_load_for_forks, load)).result  # which raises any error in a loader process
        _serve_forks(load, connection, has_dataset=loads)
    os._exit(0)


def _load_for_forks(load: Callable[[], LoaderSetup]) -> LoaderSetup:
    """Raises RuntimeError if forks could not use the dataset: they would lack its threads, and share its sockets."""
    threads, sockets = threading.active_count(), _count_sockets()
    work = load()
    if threading.active_count() > threads or _count_sockets() > sockets:
        raise RuntimeError("the dataset has a thread or a connection, which a fork cannot use")
    return work


def _count_sockets() -> int:
    count = 0
    for descriptor in map(int, os.listdir("/dev/fd")):
        with suppress(OSError):
            count += stat.S_ISSOCK(os.fstat(descriptor).st_mode)
    return count


def run_fork(work: LoaderSetup, ranks_end: Connection, own_end: Connection, parent: int) -> NoReturn:
    """The program of a template that is a fork of its rank."""
    gc.freeze()  # a collection would copy the rank's pages, and run the finalizers of the rank's garbage
    for ignored in _IGNORED_SIGNALS:
        signal.signal(ignored, signal.SIG_IGN)
    survive_time_limit()
    ranks_end.close()
    _reopen_files()
    _follow_parent(parent)
    with suppress(EOFError, OSError):
        _serve_forks(lambda: work, own_end, has_dataset=True)
    os._exit(0)


def _serve_forks(load: Callable[[], LoaderSetup], connection: Connection, has_dataset: bool) -> None:
    """As the template, start a loader process for each `ProcessSetup` that comes, and end one for each id.

    None ends them all. Raises EOFError if the rank has gone.
    """
    children: dict[int, popen_fork.Popen] = {}
    codes: dict[int, int] = {}  # of those that have failed
    while (request := connection.recv()) is not None:
        if not isinstance(request, ProcessSetup):
            if request in children:
                end_process(children[request])
            connection.send(children[request].wait() if request in children else codes.get(request, 0))
            continue
        ended = {pid: code for pid, child in children.items() if (code := child.poll()) is not None}
        children = {pid: child for pid, child in children.items() if pid not in ended}
        codes |= {pid: code for pid, code in ended.items() if code}
        prepare: Callable[[], LoaderSetup] = partial(_begin_epochs, load, request.epochs)
        if has_dataset and request.advances_template:
            load = prepare = run_now(prepare).result
        gc.freeze()  # a collection in the fork would copy the template's pages
        # Had the rank made this pipe, one of its forks could keep the child's end open, and so hide the child's death.
        ranks_end, childs_end = Pipe()
        with ranks_end, childs_end:
            child = start_fork(
                partial(_run_loader_process, prepare, request, childs_end, [connection, ranks_end], os.getpid())
            )
            children[child.pid] = child
            connection.send(child.pid)
            transfer.send_descriptor(connection, ranks_end.fileno())
    for child in children.values():
        child.kill()
    for child in children.values():
        child.wait()
    connection.send(None)


def _begin_epochs(load: Callable[[], LoaderSetup], epochs: tuple[EpochStart, ...]) -> LoaderSetup:
    """Return the work, whose dataset has been told each of the epochs that it has not had."""
    work = load()
    for start in epochs:
        if work.reader.epoch is None or start.epoch > work.reader.epoch:
            start.tell(work.reader)
    return work


def _run_loader_process(
    prepare: Callable[[], LoaderSetup],
    setup: ProcessSetup,
    connection: Connection,
    others: list[Connection],
    parent: int,
) -> NoReturn:
    for other in others:
        other.close()
    _reopen_files()
    _follow_parent(parent)
    _let_children_end()
    if setup.group:
        _take_place_in_group(*setup.group)
    with suppress(EOFError, OSError):
        prepare = run_now(prepare).result
        connection.send_bytes(b"")
        _serve(prepare, setup, connection)
    os._exit(0)


def _reopen_files() -> None:
    """Stop sharing the position of files that are open for reading, and the lock of any file, such as HDF5's.

    A seek in one process would misplace the reads of the others, and a lock would outlast the script's `close`.
    """
    for descriptor in map(int, os.listdir("/dev/fd")):
        path = f"/dev/fd/{descriptor}"
        with suppress(OSError):
            flags = fcntl.fcntl(descriptor, fcntl.F_GETFL) & (os.O_ACCMODE | os.O_APPEND)
            if os.path.isfile(path) and (flags == os.O_RDONLY or _is_locked(descriptor)):
                with open(os.open(path, flags), "rb", buffering=0) as file:
                    file.seek(os.lseek(descriptor, 0, os.SEEK_CUR))
                    os.dup2(file.fileno(), descriptor, os.get_inheritable(descriptor))


def _is_locked(descriptor: int) -> bool:
    return "lock:" in Path(f"/proc/self/fdinfo/{descriptor}").read_text()


def _let_children_end() -> None:
    """Go on ignoring the rank's signals, but let the dataset terminate a process that it starts.

    A program inherits SIG_IGN, but no handler. A fork inherits both, and gets these signals only once it has neither.
    """

    def restore_signals() -> None:
        for number in _IGNORED_SIGNALS:
            signal.signal(number, signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL)
        unblock()

    block, unblock = (partial(signal.pthread_sigmask, how, _IGNORED_SIGNALS) for how in _BLOCKING)
    signal.set_wakeup_fd(-1)
    for number in _IGNORED_SIGNALS:
        signal.signal(number, lambda *_: None)
        signal.siginterrupt(number, False)
    os.register_at_fork(before=block, after_in_parent=unblock, after_in_child=restore_signals)


def _take_place_in_group(rank: int, size: int) -> None:
    """Give torch.distributed a group that only knows its size. The template is older than the rank's real group."""
    if not dist.is_initialized():
        group: Any = dist.ProcessGroup
        store = dist.HashStore()  # type: ignore[attr-defined]
        dist.Backend.register_backend(_NO_BACKEND, lambda *_: group(rank, size), devices="cpu")
        dist.init_process_group(_NO_BACKEND, store=store, rank=rank, world_size=size)


def _serve(prepare: Callable[[], LoaderSetup], setup: ProcessSetup, connection: Connection) -> NoReturn:
    """As a loader process, answer the calls of the rank. Raises EOFError at their end."""
    try:
        reader, worker_init_fn = prepare()
        reader.is_in_process = True
        set_worker_info(reader.dataset, setup.number, setup.total, setup.seed)
        if worker_init_fn is not None:
            with isolated_rng(setup.seed):
                worker_init_fn(setup.number)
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


def _follow_parent(parent: int) -> None:
    """Have this process end with its parent, and leave it the cores."""
    threading.Thread(target=_exit_with, args=(parent,), daemon=True).start()
    torch.set_num_threads(1)


def _exit_with(parent: int) -> None:
    while os.getppid() == parent:
        time.sleep(_POLL_SECONDS)
    os._exit(1)
