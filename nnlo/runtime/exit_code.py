"""The exit code for an exit handler that ends the process itself. Python does not tell it to exit handlers."""

from __future__ import annotations

import sys
from typing import Any, NoReturn

_exit = sys.exit
_code = 0


def exit_code_of(status: object) -> int:
    """The exit code that Python derives from the argument of `sys.exit`."""
    return status if isinstance(status, int) else int(status is not None)


def record_exits() -> None:
    """Have `sys.exit` remember its argument from now on, and forget earlier exits, which the script has caught."""
    note_exit(None)
    sys.exit = _recording_exit


def note_exit(status: object) -> None:
    """Remember that the process is ending as by `sys.exit(status)`."""
    global _code
    _code = exit_code_of(status)


def find_exit_code() -> int:
    """For exit handlers: 1 after an uncaught exception, else the code of the last exit that was noted."""
    return 1 if hasattr(sys, "last_value") else _code


def _recording_exit(status: Any = None) -> NoReturn:
    note_exit(status)
    _exit(status)
