"""Reads the user's file of hosts, and fills the hosts into the launcher's command.

A line's user and port also go to `--ssh`, as `-l` and `-p`. With Open MPI, a host that is named once without a number
has a rank for each core, as `lscpu` counts them there.
"""

from __future__ import annotations

import re
import subprocess
from collections import Counter
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import groupby
from operator import attrgetter
from pathlib import Path
from typing import NamedTuple

import psutil

from nnlo.errors import OptionsError
from nnlo.text.decoding import MAX_LIST_BYTES, TextError, read_text

PLACEHOLDERS = ("{hostfile}", "{hosts}", "{nodes}", "{ranks}")
_COMMENT = re.compile(r"(?:#|//)[^\n]*|/\*.*?\*/", re.DOTALL)
_IPV6 = r"(?:\w[\w.-]*@)?(?:[\da-fA-F]*:){2,}[\da-fA-F]+"
_LINE = re.compile(
    rf"(?P<name>{_IPV6}|\^?\w[\w.@-]*)(?:(?P<separator>:|\s+)(?P<ranks>\d+))?(?P<words>(?:\s+[\w-]+=\S+)*)"
)
#: The spellings of the keys that nnlo reads.
_SLOTS = "slots|cpu|count"
_MAX_SLOTS = f"max[_-](?:{_SLOTS})|(?:{_SLOTS})[_-]max"
_USER = "user|user[_-]?name"
_OPEN_MPI_SEPARATOR = " slots="
#: Seconds for `mpirun --version`.
_VERSION_TIMEOUT = 30.0
#: Prints a line for each hardware thread. Open MPI counts the threads of a core as one.
_LIST_CORES = "lscpu -p=SOCKET,CORE"
_LIST_CORES_TIMEOUT = 30.0


class HostLine(NamedTuple):
    """A line of the file. `ranks` is None if it gives no number, and `words` are its other KEY=VALUE pairs."""

    name: str
    ranks: int | None
    words: tuple[str, ...] = ()


class HostList(NamedTuple):
    """The hosts of a job.

    Attributes:
        ranks: The ranks of each host. A line without a number counts as one.
        separator: What stands between a host and its ranks, if the user has written a launcher's own syntax.
        lines: The lines of the user's file, if there is one.
    """

    ranks: dict[str, int]
    separator: str | None = None
    lines: tuple[HostLine, ...] = ()

    def list_ssh_flags(self) -> dict[str, list[str]]:
        """For each host, the flags of ssh for the user and the port that the file gives it."""
        flags: dict[str, list[str]] = {line.name: [] for line in self.lines}
        for line in self.lines:
            for flag, keys in (("-l", _USER), ("-p", "port")):
                if (value := _find_value(line.words, keys)) and flag not in flags[line.name]:
                    flags[line.name] += [flag, value]
        return flags


def read_hosts(path: Path) -> HostList:
    """Read lines such as "node1 4", or a host file of MPICH or Open MPI. Raises OptionsError."""
    try:
        content = read_text(path, MAX_LIST_BYTES)
    except TextError as error:
        raise OptionsError(f"--hosts {path}: cannot read: {error.describe('name a file of hosts')}") from None
    content = _COMMENT.sub(lambda comment: "\n" * comment[0].count("\n"), content)
    lines = []
    separator = None
    for number, text in enumerate(map(str.strip, content.splitlines()), 1):
        if not text:
            continue
        try:
            line, own_separator = _parse_line(text)
        except ValueError:
            advice = "write a host and its ranks, as 'node1 4'"
            raise OptionsError(f"--hosts {path}, line {number}: {advice}: {text!r:.60}") from None
        lines.append(line)
        separator = own_separator or separator
    excluded = {line.name[1:] for line in lines if line.name.startswith("^")}
    lines = [line for line in lines if line.ranks != 0 and line.name.removeprefix("^") not in excluded]
    if not lines:
        raise OptionsError(f"--hosts {path} names no host: write a line such as 'node1 4' for each")
    ranks: dict[str, int] = {}
    for line in lines:
        ranks[line.name] = ranks.get(line.name, 0) + (line.ranks or 1)
    return HostList(ranks, separator, tuple(lines))


def _parse_line(text: str) -> tuple[HostLine, str | None]:
    """The line, and the separator of the launcher whose syntax it has, if any. Raises ValueError."""
    match = _LINE.fullmatch(re.sub(r"\s*=\s*", "=", text))
    if match is None:
        raise ValueError(text)
    words = match["words"].split()
    slots = _find_value(words, _SLOTS)
    max_slots = _find_value(words, _MAX_SLOTS)
    count = slots or match["ranks"] or max_slots
    if count and not count.isdecimal():
        raise ValueError(text)
    others = tuple(word for word in words if not _find_value([word], _SLOTS))
    line = HostLine(match["name"], int(count) if count else None, others)
    if match["separator"] == ":":
        return line, ":"
    return line, _OPEN_MPI_SEPARATOR if slots or max_slots else None


def _find_value(words: Sequence[str], keys: str) -> str | None:
    """The value of the first word whose key matches the pattern `keys`."""
    return next((word.partition("=")[2] for word in words if re.match(f"(?:{keys})=", word)), None)


def find_hosts_with_rank_per_core(command: Sequence[str], hosts: HostList) -> list[str]:
    """The hosts on which the launcher starts a rank for each core: for Open MPI, those named once without a number."""
    mentions = Counter(line.name for line in hosts.lines)
    names = [line.name for line in hosts.lines if line.ranks is None and mentions[line.name] == 1]
    if not names or "{hostfile}" not in find_placeholders(command):
        return []
    return names if (hosts.separator or _ask_separator(command)) == _OPEN_MPI_SEPARATOR else []


def find_placeholders(command: Sequence[str]) -> list[str]:
    return [name for name in PLACEHOLDERS if any(name in word for word in command)]


def fill_command(command: Sequence[str], hosts: HostList, hostfile: Path) -> list[str]:
    """The command with its placeholders replaced; writes `hostfile` if the command has that one."""
    if "{hostfile}" in find_placeholders(command):
        hostfile.write_text(_format_hosts(hosts, hosts.separator or _ask_separator(command)))
    values = (hostfile.absolute(), ",".join(hosts.ranks), len(hosts.ranks), sum(hosts.ranks.values()))
    words = list(command)
    for name, value in zip(PLACEHOLDERS, values, strict=True):
        words = [word.replace(name, str(value)) for word in words]
    return words


def _format_hosts(hosts: HostList, separator: str | None) -> str:
    """The launcher's file for the hosts in `hosts.ranks`. The order of its lines decides where ranks run."""
    lines = [line for line in hosts.lines if line.name in hosts.ranks]
    lines = lines or [HostLine(name, count) for name, count in hosts.ranks.items()]
    is_open_mpi = separator == _OPEN_MPI_SEPARATOR
    if is_open_mpi:  # it refuses a second number for a host
        order = {name: place for place, name in enumerate(hosts.ranks)}
        lines.sort(key=lambda line: order[line.name])
    rows = []
    for name, group in groupby(lines, attrgetter("name")):
        repeats = list(group)
        count = sum(line.ranks or 1 for line in repeats)
        words = "".join(dict.fromkeys(f" {word}" for line in repeats for word in line.words))
        if separator is None:  # MPICH and srun take a line for each rank
            rows += [f"{name}{words}\n"] * count
        elif is_open_mpi and [line.ranks for line in repeats] == [None]:
            rows.append(f"{name}{words}\n")
        else:
            rows.append(f"{name}{separator}{count}{words}\n")
    return "".join(rows)


def _ask_separator(command: Sequence[str]) -> str | None:
    """Open MPI needs its own syntax, since it gives a host that is named once a rank for each core."""
    for word in command:
        if Path(word).name.startswith(("mpirun", "mpiexec", "prterun")) and not word.endswith(".sh"):
            with suppress(OSError, subprocess.TimeoutExpired):
                done = subprocess.run([word, "--version"], capture_output=True, timeout=_VERSION_TIMEOUT, check=False)
                return _OPEN_MPI_SEPARATOR if re.search(rb"Open ?(MPI|RTE)|PRRTE", done.stdout) else None
    return None


def count_cores(logins: Mapping[str, Sequence[str]]) -> dict[str, int]:
    """The cores of each host, or 0 if it does not tell. `logins` has their ssh commands, empty for this host."""
    with ThreadPoolExecutor() as pool:
        return dict(zip(logins, pool.map(_ask_host, logins.values()), strict=True))


def _ask_host(login: Sequence[str]) -> int:
    if not login:
        return psutil.cpu_count(logical=False) or 0
    try:
        output = subprocess.check_output([*login, _LIST_CORES], stdin=subprocess.DEVNULL, timeout=_LIST_CORES_TIMEOUT)
    except (OSError, subprocess.SubprocessError):
        return 0
    return len({line for line in output.splitlines() if line.replace(b",", b"").isdigit()})
