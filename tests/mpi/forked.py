"""Starts ranks as forks of one process that has imported all they need, which would take each of them seconds.

    python forked.py ADDRESS                     imports it, and forks whenever asked to
    mpirun -np 3 python forked.py ADDRESS PROGRAM.py ARGUMENT...
    mpirun -np 3 python forked.py ADDRESS -m MODULE ARGUMENT...

The launcher's own child hands its environment, arguments and open files to a fork, which runs the program in its place.
It passes signals on, and ends as the fork does; if it is killed, so is the fork. Tests of lost launchers start their
ranks without this.
"""

from __future__ import annotations

import ctypes
import json
import os
import signal
import socket
import struct
import sys
from contextlib import suppress
from typing import Any

#: The number of this system call, on x86-64, Arm and POWER alike.
SYS_PIDFD_OPEN = 434
#: Imported before a rank's environment is known, and so only as far as they get without mpi4py, which chooses an MPI.
IMPORTED = (
    "h5py",
    "matplotlib.backends.backend_agg",
    "matplotlib.figure",
    "networkx",
    "nnlo.api",
    "nnlo.comm.liveness",
    "nnlo.comm.shm.channel",
    "nnlo.comm.shm.group",
    "nnlo.drivers.ExperimentDriver",
    "nnlo.drivers.OptimizationDriver",
    "nnlo.drivers.TrainingDriver",
    "nnlo.experiments.files",
    "nnlo.optimize.files",
    "nnlo.search_api",  # with custom loops and searches
    "pytest",
    "sklearn.datasets",
    "skopt",
    "torch._dynamo",  # torch's optimizers import it
)
#: The name of a variable by which a job's processes are found, and the length of its value.
MARKER, MARK_LENGTH = "NNLO_TEST_JOB", 32
#: Without this variable, a job leaves blank pictures in place of most plots, each of which takes a second to draw.
DRAWS_CURVES = "NNLO_TEST_CURVES"
#: The variable with the process id of the launcher, which is not a fork's parent.
LAUNCHER = "NNLO_TEST_LAUNCHER"
PR_SET_PDEATHSIG = 1
STATUS = struct.Struct("i")
MOST_BYTES, MOST_FILES = 1 << 17, 64
#: A rank's own files have numbers below this.
HIGH = 512
PASSED_ON = (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2)
#: That of the rank's program, once it has returned or called `sys.exit` with a number.
EXIT_CODE: list[int] = []


def stand_in(address: str, arguments: list[str]) -> None:
    """Let a fork run the program, and end as it does; end it if the launcher has ended."""
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
    files = [int(number) for number in os.listdir("/proc/self/fd") if os.path.exists(f"/proc/self/fd/{number}")]
    connection = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    connection.connect(address)
    told = {"arguments": arguments, "environment": dict(os.environ), "folder": os.getcwd(), "files": files}
    told |= {"cores": list(os.sched_getaffinity(0)), "process": os.getpid(), "launcher": os.getppid()}
    socket.send_fds(connection, [json.dumps(told).encode()], files)

    def pass_on(number: int, _: object) -> None:
        with suppress(OSError):  # the fork has ended
            connection.send(bytes([number]))

    for number in PASSED_ON:
        signal.signal(number, pass_on)
    status = connection.recv(STATUS.size)
    code = os.waitstatus_to_exitcode(STATUS.unpack(status)[0]) if status else 1
    if code < 0:
        if code != -signal.SIGKILL:
            signal.signal(-code, signal.SIG_DFL)
        os.kill(os.getpid(), -code)
    os._exit(code)


def fork_when_asked(address: str) -> None:
    """Fork for each connection, until standard input is closed; returns in a fork, once that is a rank."""
    import atexit
    import gc
    import importlib
    import select

    listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    listener.bind(address)
    listener.listen(64)
    atexit.register(end_quickly)  # the first, so that it runs last
    gc.disable()
    from nnlo.comm import backoff
    from nnlo.errors import MpiFault

    # MPICH yields by sleeping for a nanosecond. Without the timer's slack, ranks in a test's blocking calls would spin.
    backoff.reduce_timer_slack = lambda: None
    sys.modules["mpi4py"] = None  # cannot be imported
    for name in IMPORTED:
        with suppress(MpiFault):
            importlib.import_module(name)
    gc.freeze()
    do_shared_work()
    del sys.modules["mpi4py"]
    gc.enable()
    gc.freeze()
    print("ready", flush=True)
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # so that keepers leave no zombies
    while sys.stdin not in select.select([sys.stdin, listener], [], [])[0]:
        connection, _ = listener.accept()
        if os.fork() == 0:
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            os.close(listener.detach())
            return keep(connection)
        connection.close()
    os._exit(0)


def do_shared_work() -> None:
    """Do once what each rank would repeat, at a fifth of the time of a short training."""
    import weakref

    from nnlo.cli.training import command
    from nnlo.runtime.scoped import freeze_heap

    with freeze_heap():  # its first call counts all frozen objects
        command()  # evaluates the types of the options
    for finalizer in weakref.finalize._registry:
        finalizer.atexit = False  # torch would unregister thousands of operators


def end_quickly() -> None:
    """End a rank whose program has ended in order, without taking Python apart: that copies all that forks share.

    Its threads have ended by now, and its other exit handlers have run.
    """
    import gc

    if not EXIT_CODE:
        return
    gc.collect()  # closes what the program's global variables hold
    sys.stdout.flush()
    sys.stderr.flush()
    mpi = sys.modules.get("mpi4py.MPI")
    if mpi and mpi.Is_initialized() and not mpi.Is_finalized():
        mpi.Finalize()
    # MPICH takes leave of its launcher in an exit handler of C. That of DTensor's cache needs the GIL.
    ctypes.PyDLL(None).exit(EXIT_CODE[0])


def open_pidfd(pid: int) -> int:
    """A file that becomes readable when the process ends. conda's Python lacks `os.pidfd_open`."""
    descriptor = ctypes.CDLL(None, use_errno=True).syscall(*map(ctypes.c_long, (SYS_PIDFD_OPEN, pid, 0)))
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), "pidfd_open has failed")
    return descriptor


def keep(connection: socket.socket) -> None:
    """Start a rank and stay its parent until it has ended; returns in the rank."""
    import select

    words, files, _, _ = socket.recv_fds(connection, MOST_BYTES, MOST_FILES)
    rank = os.fork()
    if rank == 0:
        os.close(connection.detach())  # so that nobody closes this number later, when it is another file's
        return become(json.loads(words), files)
    for file in files:
        os.close(file)
    ended = open_pidfd(rank)
    while ended not in select.select([ended, connection], [], [])[0]:
        number = connection.recv(1)
        os.kill(rank, number[0] if number else signal.SIGKILL)
    with suppress(OSError):
        connection.send(STATUS.pack(os.waitpid(rank, 0)[1]))
        while connection.recv(1):  # if signals were left unread, the other end would get an error, not the status
            pass
    os._exit(0)


def become(told: dict[str, Any], files: list[int]) -> None:
    """Take over the environment, arguments and open files of the launcher's child."""
    import atexit
    import fcntl
    import gc

    import numpy as np

    from nnlo.comm import excepthook
    from nnlo.runtime.forks import record_exits

    libc = ctypes.CDLL(None)
    libc.on_exit(libc._exit, None)  # skips the destructors of the libraries that are loaded by now, such as torch's
    getenv = libc.getenv
    getenv.restype = ctypes.c_void_p
    mark = told["environment"].get(MARKER, os.environ[MARKER])
    ctypes.memmove(getenv(MARKER.encode()), mark.encode(), MARK_LENGTH)  # for /proc/*/environ
    os.environ.clear()
    os.environ.update(told["environment"])
    os.environ[LAUNCHER] = str(told["launcher"])
    join_host(told["process"])
    os.chdir(told["folder"])
    os.sched_setaffinity(0, told["cores"])
    high = [fcntl.fcntl(file, fcntl.F_DUPFD, HIGH) for file in files]
    os.closerange(0, HIGH)
    for file, number in zip(high, told["files"], strict=True):
        os.dup2(file, number)
        os.close(file)
    signal.signal(signal.SIGINT, signal.default_int_handler)  # ignored in whatever a shell starts in the background
    os.fsync = os.fstat  # no test cuts the power
    if DRAWS_CURVES not in os.environ:
        for module, name, blank in list_blanks():
            setattr(module, name, blank)
    np.random.seed()
    excepthook.install()  # both as the import of nnlo does in a job of several ranks
    record_exits()
    atexit.unregister(gc.unfreeze)  # to look for garbage at the end would copy all memory that forks have in common
    sys.argv = told["arguments"]


def list_blanks() -> list[tuple[Any, str, Any]]:
    """The imported modules that draw at the end of a run, each with its function's name and a substitute for it."""
    blanks = [
        ("nnlo.reporting.files", "draw_curves", draw_blank),
        ("nnlo.optimize.files", "draw", draw_blank_search),
        ("nnlo.experiments.files", "draw_all", draw_blank_experiment),
    ]
    return [(sys.modules[module], name, blank) for module, name, blank in blanks if module in sys.modules]


def draw_blank(history: object, path: os.PathLike[str]) -> bool:
    from PIL import Image

    Image.new("1", (1, 1)).save(path, "png")
    return True


def draw_blank_search(folder: Any, view: Any) -> list[os.PathLike[str]]:
    from nnlo.optimize.plots.draw import PLOTS
    from nnlo.reporting.plots.style import try_drawing

    def write(path: Any) -> bool:
        return bool(view.tried and PLOTS[path.name].has_data(view)) and draw_blank(view, path)

    return [folder / name for name in PLOTS if try_drawing(folder / name, write)]


def draw_blank_experiment(*arguments: Any) -> list[os.PathLike[str]]:
    from unittest.mock import patch

    from nnlo.experiments.plots import figures
    from nnlo.reporting.plots.style import try_drawing

    def write(path: Any) -> bool:
        path.parent.mkdir(parents=True, exist_ok=True)
        return draw_blank(None, path)

    with patch.object(figures, "try_drawing", lambda path, _: try_drawing(path, write)):
        return figures.draw_all(*arguments)


def join_host(process: int) -> None:
    """Enter the namespaces of that process, if it is on another host of benchmarks/helpers/hosts.py."""
    for kind in ("net", "uts", "ipc", "mnt"):
        theirs = f"/proc/{process}/ns/{kind}"
        if not os.path.samefile(theirs, f"/proc/self/ns/{kind}"):
            with open(theirs) as space:
                assert ctypes.CDLL(None).setns(space.fileno(), 0) == 0, theirs


def run_program() -> None:
    import runpy
    from importlib.machinery import PathFinder

    folders = [folder for folder in os.environ.get("PYTHONPATH", "").split(os.pathsep) if folder]
    sys.path[1:1] = folders
    if customization := PathFinder.find_spec("sitecustomize", folders):  # a new Python would import it
        runpy.run_path(str(customization.origin))
    if sys.argv[0] == "-m":
        del sys.argv[0]
        sys.path[0] = os.getcwd()
        runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
    else:
        sys.path[0] = os.path.dirname(sys.argv[0])
        runpy.run_path(sys.argv[0], run_name="__main__")


def main() -> None:
    address, *arguments = sys.argv[1:]
    if arguments:
        stand_in(address, arguments)
    fork_when_asked(address)
    try:
        run_program()
    except SystemExit as end:
        if isinstance(end.code, int | None):
            EXIT_CODE.append(end.code or 0)
        raise
    EXIT_CODE.append(0)


if __name__ == "__main__":
    main()
