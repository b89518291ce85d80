"""Lets synchronous code, such as an optimizer's `step`, wait for what only the coroutine of a role can await."""

from __future__ import annotations

import threading
import weakref
from collections.abc import Awaitable, Callable
from queue import SimpleQueue
from typing import Any, NamedTuple, TypeVar

import torch

from nnlo.runtime.accelerator import use_device
from nnlo.runtime.forks import EndForks
from nnlo.tensors.default_device import for_other_thread

T = TypeVar("T")


class _Abandoned(BaseException):
    """Unwinds the code in the thread, when what it waits for has failed."""


class _Outcome(NamedTuple):
    value: Any = None
    error: BaseException | None = None

    def unwrap(self) -> Any:
        if self.error is not None:
            raise self.error
        return self.value


class StepThread:
    """A thread that takes turns with the role: exactly one of them runs at any time, so results are reproducible.

    Args:
        is_serial: Whether torch uses one core in the thread, so that ranks with unequal cores round their sums alike.
        device: The thread's current device, which torch keeps for each thread.
    """

    def __init__(self, is_serial: bool = False, device: torch.device | str = "cpu") -> None:
        self._to_thread: SimpleQueue[Any] = SimpleQueue()
        self._to_role: SimpleQueue[Any] = SimpleQueue()
        threads = torch.get_num_threads()
        own_threads = 1 if is_serial else threads
        arguments = (self._to_thread, self._to_role, own_threads, device)
        threading.Thread(target=_serve, args=arguments, name="nnlo step", daemon=True).start()
        self._to_role.get()
        torch.set_num_threads(threads)  # each thread has its own number, but new ones take the last that was set
        weakref.finalize(self, self._to_thread.put, None)

    async def run(self, work: Callable[[], T]) -> T:
        """Run `work` in the thread, and await what it passes to `wait_for`; raises the errors of both."""
        self._to_thread.put(for_other_thread(work))
        while not isinstance(message := self._to_role.get(), _Outcome):
            try:
                self._to_thread.put(_Outcome(await message()))
            except BaseException:
                self._to_thread.put(_Outcome(error=_Abandoned()))
                while not isinstance(self._to_role.get(), _Outcome):  # the thread may wait again as it unwinds
                    self._to_thread.put(_Outcome(error=_Abandoned()))
                raise
        result: T = message.unwrap()
        return result

    def wait_for(self, operation: Callable[[], Awaitable[T]]) -> T:
        """Called in the thread: have the role await `operation()`, and return its result."""
        self._to_role.put(operation)
        result: T = self._to_thread.get().unwrap()
        return result


def _serve(to_thread: SimpleQueue[Any], to_role: SimpleQueue[Any], threads: int, device: torch.device | str) -> None:
    use_device(device)
    torch.get_num_threads()  # torch initialises a thread at its first call, which would undo the next line
    torch.set_num_threads(threads)
    # A backward pass that pauses must not hold torch's thread for the device, which all ranks of a process share.
    torch.autograd.set_multithreading_enabled(False)
    to_role.put(None)
    while (work := to_thread.get()) is not None:
        try:
            with EndForks():
                to_role.put(_Outcome(work()))
        except BaseException as error:
            to_role.put(_Outcome(error=error))
        del work  # it refers to the `StepThread`, and this thread ends only once that object is freed
