"""Counts the cores of hosts, for a host file that leaves their ranks to Open MPI."""

from __future__ import annotations

import subprocess
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor

import psutil

#: Prints a line for each hardware thread. Open MPI counts the threads of a core as one.
_COMMAND = "lscpu -p=SOCKET,CORE"
_TIMEOUT = 30.0


def count_cores(logins: Mapping[str, Sequence[str]]) -> dict[str, int]:
    """The cores of each host, or 0 if it does not tell. `logins` has their ssh commands, empty for this host."""
    with ThreadPoolExecutor() as pool:
        return dict(zip(logins, pool.map(_ask_host, logins.values()), strict=True))


def _ask_host(login: Sequence[str]) -> int:
    if not login:
        return psutil.cpu_count(logical=False) or 0
    try:
        output = subprocess.check_output([*login, _COMMAND], stdin=subprocess.DEVNULL, timeout=_TIMEOUT)
    except (OSError, subprocess.SubprocessError):
        return 0
    return len({line for line in output.splitlines() if line.replace(b",", b"").isdigit()})
