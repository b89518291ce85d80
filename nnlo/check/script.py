"""Runs the user's script in this process, as Python would, and ends the process without running more of it."""

from __future__ import annotations

import ctypes
import os
import runpy
import shutil
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NoReturn

import psutil
import torch

from nnlo.check.draws import make_seed
from nnlo.check.mode import enter_everywhere
from nnlo.check.record import Record
from nnlo.check.recorder import Recorder
from nnlo.errors import NnloError, is_user_file
from nnlo.runtime.forks import EndForks, exit_code_of, reset_in_children
from nnlo.runtime.rng import RngState

POLL_SECONDS = 0.02
_EXIT_SECONDS = 30


def run_script(script: Sequence[str], recorder: Recorder, rank: int) -> NoReturn:
    """Run a file or `-m MODULE` as `__main__`, in float64, with `recorder` installed and stdout hidden.

    It never returns: once the record is complete, it blocks until another thread ends the process.
    """
    with open(os.devnull, "w") as nothing:
        os.dup2(nothing.fileno(), 1)
    sys.dont_write_bytecode = True
    # Ranks differ, as if unseeded; the single process has rank 0's seed.
    seed = make_seed(f"rank {rank}")
    # `RngState.seed` would ask for a GPU. CUDA then reads CUDA_VISIBLE_DEVICES, which the script may be about to set.
    torch.manual_seed(seed)
    RngState.seed_numpy_and_python(seed)
    enter_everywhere()
    recorder.install()
    is_module = script[0] == "-m"
    sys.argv = list(script[is_module:])
    sys.path[0] = os.getcwd() if is_module else os.path.dirname(os.path.realpath(script[0]))
    try:
        with EndForks():
            if is_module:
                runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
            else:
                runpy.run_path(script[0], run_name="__main__")
    except SystemExit as end:
        if code := exit_code_of(end.code):
            reason = f"with code {code}" if isinstance(end.code, int) else f"with '{end.code}'"
            recorder.end(f"exits {reason}", is_wrong_use=code == 2)
    except BaseException as error:
        if not isinstance(error, NnloError):
            traceback.print_exception(error)
        recorder.see_error(error)
    if recorder.record.steps:
        recorder.end()
    recorder.end("ends without a step of nnlo.fit() or of a loop with nnlo.init()", is_wrong_use=True)


def poll_record(recorder: Recorder, timeout: float) -> Record | None:
    """Return the script's record if it is complete, else None. Call this from another thread than the script's.

    If the script has taken no step for `timeout` seconds, the record is completed as a failure that names its line.
    """
    if time.monotonic() > recorder.last_step + timeout:
        frame = sys._current_frames()[threading.main_thread().ident or 0]
        entries = traceback.extract_stack(frame)
        own = [entry for entry in entries if is_user_file(entry.filename)] or entries
        place = f"{Path(own[-1].filename).name}, line {own[-1].lineno}"
        recorder.complete(f"takes no step for {timeout:g} s, and is in {place}: unless it hangs, raise --timeout")
    return recorder.record if recorder.has_ended.is_set() else None


def end_children() -> None:
    """Kill all descendants of this process, and remove the temporary socket folders of DataLoader processes."""
    for child in psutil.Process().children(recursive=True):
        with suppress(psutil.Error):
            child.suspend()
            sockets = [Path(str(connection.laddr)) for connection in child.net_connections("unix")]
            for folder in {path.parent for path in sockets if path.parent.name.startswith("pymp-")}:
                shutil.rmtree(folder, ignore_errors=True)
        with suppress(psutil.Error):
            child.kill()


def exit_on(number: signal.Signals, get_code: Callable[[], int], finalizes: bool = True) -> None:
    """Install a handler by which signal `number` exits this process with `get_code()`. Forks do not inherit it."""

    def handle(*_: object) -> None:
        """Kill all child processes, and exit without running the script's clean-up."""
        code = get_code()
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # torch raises an error for a loader process that is killed
        end_children()
        mpi = sys.modules.get("mpi4py.MPI")
        if finalizes and mpi and mpi.Is_initialized() and not mpi.Is_finalized():
            mpi.Finalize()
            signal.signal(signal.SIGALRM, signal.SIG_DFL)
            signal.alarm(_EXIT_SECONDS)  # in case the destructor of a library waits for the script's threads
            ctypes.PyDLL(None).exit(code)  # MPICH takes leave of its launcher in an exit handler of C
        os._exit(code)

    signal.signal(number, handle)
    reset_in_children(lambda: signal.signal(number, signal.SIG_DFL))
