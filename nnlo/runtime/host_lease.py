"""Chooses one process of a host for a task, and replaces that process if it dies or hangs, without files or messages.

Only one socket of a host can have a name in Linux's abstract namespace, and the name ends with its process. Each second
has such a name, and the holder of the lease keeps those of the next few seconds. The sockets carry no data.
"""

from __future__ import annotations

import errno
import hashlib
import socket
import time
from contextlib import suppress

from nnlo.runtime.forks import reset_in_children

#: A holder that has not renewed its lease for this long has lost it.
_LEASE_SECONDS = 3
_FLAG = "flag"


class HostLease:
    """This process's claim to the task `name`, and a flag that all processes with such a claim see.

    Args:
        name: The same in all these processes, and unknown to others.
        is_preferred: Whether this process takes the lease from a live holder, which takes a few seconds.
    """

    def __init__(self, name: str, is_preferred: bool) -> None:
        self._name = name
        self._is_preferred = is_preferred
        self._sockets: dict[int | str, socket.socket] = {}
        reset_in_children(self.close)

    def renew(self) -> bool:
        """Take or extend the lease; returns whether this process holds it. Where sockets fail, all processes do."""
        now = int(time.monotonic())
        for past in [key for key in self._sockets if isinstance(key, int) and key < now]:
            self._sockets.pop(past).close()
        if self._is_preferred:
            self._claim(now + _LEASE_SECONDS)
        if not self._claim(now):
            return False
        for second in range(now + 1, now + _LEASE_SECONDS):
            self._claim(second)
        return True

    def set_flag(self) -> None:
        self._claim(_FLAG)

    def is_flag_set(self) -> bool:
        with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as probe:
            probe.connect(self._address(_FLAG))
            return True
        return False

    def _claim(self, key: int | str) -> bool:
        """Take a name; False if another process has it."""
        if key in self._sockets:
            return True
        try:
            self._sockets[key] = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
            self._sockets[key].bind(self._address(key))
        except OSError as error:
            if key in self._sockets:
                self._sockets.pop(key).close()
            return error.errno != errno.EADDRINUSE
        return True

    def _address(self, key: int | str) -> str:
        """All users can list the addresses, but cannot derive the next one from a hash."""
        return "\0nnlo-" + hashlib.sha256(f"{self._name}/{key}".encode()).hexdigest()

    def close(self) -> None:
        while self._sockets:
            self._sockets.popitem()[1].close()
