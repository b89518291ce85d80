"""A log to which a checked script's process and its DataLoader processes all write."""

from __future__ import annotations

import os
import pickle
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Generic, TypeVar

from nnlo.errors import describe_error
from nnlo.observer import Observer

T = TypeVar("T")


class SharedLog(Generic[T]):
    """Holds values by name, in an unnamed file."""

    def __init__(self) -> None:
        with tempfile.TemporaryFile("a+b") as file:
            self._file = os.dup(file.fileno())
        self._owner = os.getpid()

    def write(self, name: str, value: T) -> None:
        entry = pickle.dumps((name, value)).hex().encode() + b"\n"
        if Observer.current:
            os.write(self._file, entry)
            return
        with suppress(OSError), open(f"/proc/{self._owner}/fd/{self._file}", "ab", 0) as file:  # in a spawned process
            file.write(entry)

    def read(self) -> dict[str, T]:
        """Return the values by name; for a name that was written twice, the first value."""
        lines = os.pread(self._file, os.fstat(self._file).st_size, 0).decode().split("\n")[:-1]
        return dict(pickle.loads(bytes.fromhex(line)) for line in reversed(lines))


class OwnErrors:
    """Remembers an error in the check's own code.

    That code runs in hooks within the script, so its errors pass through the script, which may catch them, and
    through nnlo and torch, which may raise others in their place.
    """

    def __init__(self) -> None:
        self._log: SharedLog[str] = SharedLog()

    @contextmanager
    def note(self) -> Iterator[None]:
        """A context for code of the check that calls none of the script's."""
        try:
            yield
        except Exception as error:
            self._log.write("first", describe_error(error))
            raise

    def find_first(self) -> str | None:
        """Return the type and the message of the first such error; None if there was none."""
        return self._log.read().get("first")
