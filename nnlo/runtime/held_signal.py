"""Keeps a signal that comes between trainings, or during a set-up, for the next `SignalCatcher`.

SIGUSR1 warns of a time limit. Its default effect would kill a job that is about to be able to save, and MPICH replaces
that effect with a handler that drops the signal. A training that has got a signal too late to stop leaves it here too.

Only the main thread can change a handler. A handler of the script is never replaced.
"""

from __future__ import annotations

import atexit
import ctypes
import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from types import FrameType

from nnlo.runtime.forks import reset_in_children

#: The number of the held signal, if any. A dict, since any thread may take the signal, and `pop` is atomic.
_held: dict[str, int] = {}
reset_in_children(_held.clear)


def hold_signal(number: int, _: FrameType | None = None) -> None:
    """Keep a signal for `take_held_signal`. This is also the handler of SIGUSR1 while that signal is held."""
    _held["number"] = number


def take_held_signal() -> int | None:
    """Return the signal that waits for an answer, if there is one, and forget it."""
    return _held.pop("number", None)


@contextmanager
def hold_sigusr1() -> Iterator[None]:
    """A context or a decorator in which SIGUSR1 is held. A signal that nobody takes stays held afterwards."""
    is_installed = _install_handler()
    try:
        yield
    finally:
        if is_installed and _is_holding():
            signal.signal(signal.SIGUSR1, signal.SIG_DFL)


def hold_sigusr1_until_exit() -> None:
    """Hold SIGUSR1 from now on. Call this before MPICH starts if possible: its handler calls the one before it."""

    def ignore() -> None:
        if _is_holding():
            signal.signal(signal.SIGUSR1, signal.SIG_IGN)

    if _install_handler():
        atexit.register(ignore)  # Python drops its handlers before MPI ends, and the signal would replace the exit code


@contextmanager
def release_sigusr1() -> Iterator[None]:
    """A context for work that cannot be saved. SIGUSR1 has its default effect, even if it has been held so far."""
    if not _is_holding():
        yield
        return
    signal.signal(signal.SIGUSR1, signal.SIG_DFL)
    try:
        if signal.SIGUSR1 in _held.values():
            signal.raise_signal(signal.SIGUSR1)
        yield
    finally:
        if signal.getsignal(signal.SIGUSR1) is signal.SIG_DFL:
            signal.signal(signal.SIGUSR1, hold_signal)


def _is_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()


def _is_holding() -> bool:
    return _is_main_thread() and signal.getsignal(signal.SIGUSR1) is hold_signal


def _install_handler() -> bool:
    """Make `hold_signal` the handler of SIGUSR1, unless the script has a use for the signal; returns whether it has."""
    is_free = _is_main_thread() and signal.getsignal(signal.SIGUSR1) is signal.SIG_DFL and not _has_native_handler()
    if is_free:
        signal.signal(signal.SIGUSR1, hold_signal)
    return is_free


def _has_native_handler() -> bool:
    """Whether SIGUSR1 has a handler in C other than MPI's. Python does not know these, not even `faulthandler`'s."""
    get_handler = ctypes.PYFUNCTYPE(ctypes.c_void_p, ctypes.c_int)(("PyOS_getsig", ctypes.pythonapi))
    address = get_handler(signal.SIGUSR1)
    if address is None:
        return False
    info = (ctypes.c_char_p * 4)()  # C's `Dl_info`, which begins with the file of the library
    ctypes.CDLL(None).dladdr(ctypes.c_void_p(address), info)
    return b"/libmpi" not in (info[0] or b"")
