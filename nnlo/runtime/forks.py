"""Keeps a forked child, such as a DataLoader's worker, out of its parent's job.

A child inherits signal handlers, locked files, exit handlers and the call stack, all of which would act on the parent's
ranks and files. So right after a fork, the child gives up each `ParentOnly` resource. It also ends as a child of
`multiprocessing` does, without the parent's exit handlers, finalizers and MPI_Finalize: at the end of the script, or
where the user's code returns to nnlo (`EndForks`). Nor does it collect the parent's garbage, whose finalizers may wait
for threads that only the parent has, as that of a DistributedDataParallel model does.

A process that has only imported nnlo forks as usual, and any child may begin a training of its own.

Mark each signal handler, locked file or paused role as `ParentOnly`, and register a module's global state with
`reset_in_children`. The child drops both. Call the user's code within `EndForks`, inside any `except` or lock, so that
a child ends before it reaches the parent's clean-up. Loader processes (`data/datasets/processes.py`) are forks too.
"""

from __future__ import annotations

import atexit
import builtins
import gc
import os
import signal
import sys
import threading
from _sitebuiltins import Quitter
from collections.abc import Callable
from contextlib import suppress
from importlib.machinery import SourceFileLoader
from types import TracebackType
from typing import Any, NoReturn

_resources: list[ParentOnly] = []
#: The resources of this process's ancestors. Collecting them as garbage would run their clean-up.
_inherited: list[ParentOnly] = []
_resets: list[Callable[[], object]] = []
_forking_thread = threading.local()
_sys_exit = sys.exit
_exit_code: int | None = None
_is_exit_for_error = False


class ParentOnly:
    """Marks a resource of a job as this process's alone, until `release`.

    Each forked child calls `give_up`, to drop the child's copy of the resource without disturbing the parent.
    """

    def __init__(self, give_up: Callable[[], object] | None = None) -> None:
        self.give_up = give_up
        _resources.append(self)

    def release(self) -> None:
        """Call this before the resource is freed; a second call does nothing."""
        with suppress(ValueError):
            _resources.remove(self)


class EndForks:
    """A context for the user's code. A child that is forked within it ends with it, instead of going on as a rank."""

    def __enter__(self) -> None:
        self._process = os.getpid()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if os.getpid() == self._process:
            return
        if error is None:
            _exit(0)
        if not isinstance(error, SystemExit):
            sys.__excepthook__(type(error), error, trace)
            _exit(1)
        if not isinstance(error.code, int | None):
            print(error.code, file=sys.stderr)
        _exit(exit_code_of(error.code))


def reset_in_children(reset: Callable[[], object]) -> None:
    """Have every forked child call `reset`, which gives a module's global variables their initial state."""
    _resets.append(reset)


def exit_code_of(status: object) -> int:
    """The exit code that Python derives from the argument of `sys.exit`."""
    return int(status) if isinstance(status, int) else int(status is not None)


def record_exits() -> None:
    """Have `sys.exit`, `exit` and `quit` remember their argument, and forget the exits that the script has caught."""
    forget_exit()
    sys.exit = _recording_exit
    for name in ("exit", "quit"):
        if type(vars(builtins).get(name)) is Quitter:  # a notebook or a debugger has its own
            vars(builtins)[name] = _recording_exit


def note_exit(status: object) -> None:
    """Remember that the process is ending as by `sys.exit(status)`."""
    global _exit_code, _is_exit_for_error
    _exit_code = exit_code_of(status)
    _is_exit_for_error = sys.exc_info()[1] is not None


def forget_exit() -> None:
    """Forget the noted exit, which the script has caught."""
    global _exit_code, _is_exit_for_error
    _exit_code = None
    _is_exit_for_error = False


def is_exiting() -> bool:
    """Whether the noted exit has a code other than 0."""
    return bool(_exit_code)


def is_exit_for_error() -> bool:
    """Whether the exit was noted while an exception was being handled, as in an `except` clause."""
    return _is_exit_for_error


def find_exit_code() -> int:
    """The exit code, which Python does not tell exit handlers: 1 after an exception, else that of the noted exit."""
    if hasattr(sys, "last_value"):
        return 1
    return 0 if has_script_returned() else _exit_code or 0


def has_seen_exit() -> bool:
    """Whether `find_exit_code` knows the code. It gives 0 for an exit that nobody has noted: `raise SystemExit`."""
    return hasattr(sys, "last_value") or has_script_returned() or _exit_code is not None


def has_script_returned() -> bool:
    """Whether the script has run to its last line, and so has caught any exit. False if that is not known.

    Python removes `__file__` from a script that has returned, but not from a script that `SystemExit` has ended.
    A module that runs by `-m` leaves no such trace.
    """
    main = sys.modules.get("__main__")
    return isinstance(getattr(main, "__loader__", None), SourceFileLoader) and not hasattr(main, "__file__")


def _recording_exit(code: Any = None) -> NoReturn:
    if threading.current_thread() is threading.main_thread():  # another thread ends only itself
        note_exit(code)
    _sys_exit(code)


def _prepare_fork() -> None:
    """Hold back signals and garbage collections, which must not reach the child before it has left the job."""
    _forking_thread.mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals() if _resources else ())
    _forking_thread.pauses_collector = bool(_resources) and gc.isenabled()
    if _forking_thread.pauses_collector:
        gc.disable()


def _end_fork() -> None:
    if _forking_thread.pauses_collector:
        gc.enable()
    signal.pthread_sigmask(signal.SIG_SETMASK, _forking_thread.mask)


def _leave_job() -> None:
    try:
        if _resources:
            gc.freeze()
            record_exits()
            atexit.register(lambda: _exit(find_exit_code()))  # runs after the child's handlers, before the inherited
        while _resources:
            resource = _resources.pop()
            _inherited.append(resource)
            if resource.give_up is not None:
                resource.give_up()
        for reset in _resets:
            reset()
    finally:
        _end_fork()


def _exit(code: int) -> NoReturn:
    try:
        sys.stdout.flush()
        sys.stderr.flush()
    finally:
        os._exit(code)


os.register_at_fork(before=_prepare_fork, after_in_parent=_end_fork, after_in_child=_leave_job)
