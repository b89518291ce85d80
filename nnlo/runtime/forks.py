"""Keeps a forked child, such as a DataLoader's worker, out of its parent's job.

A child inherits signal handlers, locked files, exit handlers and the call stack, all of which would act on the parent's
ranks and files. So right after a fork, the child gives up each `ParentOnly` resource. It also ends as a child of
`multiprocessing` does: without the parent's `finally` blocks in nnlo, exit handlers, finalizers and MPI_Finalize.

A process that has only imported nnlo forks as usual, and any child may begin a training of its own.
"""

from __future__ import annotations

import atexit
import os
import signal
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from types import FrameType
from typing import Any, NoReturn

_resources: list[ParentOnly] = []
#: The resources of this process's ancestors. Collecting them as garbage would run their clean-up.
_inherited: list[ParentOnly] = []
_resets: list[Callable[[], object]] = []
_forking_thread = threading.local()


class ParentOnly:
    """Marks a resource of a job as this process's alone, until `release`.

    Args:
        give_up: Called in each forked child, to drop the child's copy of the resource without disturbing the parent.
    """

    def __init__(self, give_up: Callable[[], object] | None = None) -> None:
        self.give_up = give_up
        _resources.append(self)

    def release(self) -> None:
        """Call this before the resource is freed; a second call does nothing."""
        with suppress(ValueError):
            _resources.remove(self)


def reset_in_children(reset: Callable[[], object]) -> None:
    """Have every forked child call `reset`, which gives a module's global variables their initial state."""
    _resets.append(reset)


def exit_code_of(status: object) -> int:
    """The exit code that Python derives from the argument of `sys.exit`."""
    return status if isinstance(status, int) else int(status is not None)


def _block_signals() -> None:
    """A signal that reaches the child before it has given up the parent's handler would be lost."""
    _forking_thread.mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals() if _resources else ())


def _unblock_signals() -> None:
    signal.pthread_sigmask(signal.SIG_SETMASK, _forking_thread.mask)


def _leave_job() -> None:
    try:
        _arrange_exit(sys._getframe().f_back)
        while _resources:
            resource = _resources.pop()
            _inherited.append(resource)
            if resource.give_up is not None:
                resource.give_up()
        for reset in _resets:
            reset()
    finally:
        _unblock_signals()


def _arrange_exit(frame: FrameType | None) -> None:
    """Have the child end where the user's code does; `frame` has called `os.fork`."""
    while frame is not None:
        module = frame.f_globals.get("__name__", "")
        if module == "multiprocessing.popen_fork":  # which ends its children with os._exit
            return
        if module.startswith("nnlo."):
            frame.f_trace_opcodes = True
            _trace(frame, _exit_on_return)
            return
        if frame.f_back is None and _resources:
            _exit_after_script(frame)
        frame = frame.f_back


def _trace(frame: FrameType, on_event: Callable[[FrameType, str, Any], Any]) -> None:
    """Only a trace function can intercept a frame that is running already."""
    frame.f_trace = on_event
    sys.settrace(lambda *_: None)


def _exit_on_return(_: FrameType, event: str, details: Any) -> NoReturn:
    """End the child, whose callback, step or other code of the user has returned or raised to nnlo."""
    if event != "exception":
        _exit(0)
    error = details[1]
    if not isinstance(error, SystemExit):
        sys.__excepthook__(*details)
        _exit(1)
    if not isinstance(error.code, int | None):
        print(error.code, file=sys.stderr)
    _exit(exit_code_of(error.code))


def _exit_after_script(script: FrameType) -> None:
    """End the child after its own exit handlers, and before the inherited ones. Python tells them no exit code."""
    code = 0

    def record_code(_: FrameType, event: str, details: Any) -> None:
        nonlocal code
        if event == "exception" and isinstance(details[1], SystemExit):
            code = exit_code_of(details[1].code)

    _trace(script, record_code)
    atexit.register(lambda: _exit(1 if hasattr(sys, "last_value") else code))


def _exit(code: int) -> NoReturn:
    try:
        sys.stdout.flush()
        sys.stderr.flush()
    finally:
        os._exit(code)


os.register_at_fork(before=_block_signals, after_in_parent=_unblock_signals, after_in_child=_leave_job)
