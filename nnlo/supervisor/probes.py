"""Finds out which hosts answer. Only hosts that the user's file or the allocation names are asked.

All the time, each host is pinged by a TCP connection to a port on which nothing listens: its kernel refuses that at
once, however busy it is, and no privileges are needed. A host whose firewall has never let a ping through is not judged
by them. Before an attempt, each host also has to run a command, which ends what earlier attempts have left there.

Names are looked up once, and again only for a silent host. A background thread of one rank on each host writes a
*heartbeat* into the checkpoint folder, and reads the supervisor's requests. If a host does not answer for
`--host-timeout`, the heartbeats decide:

- If rank 0 has no heartbeat, the job restarts at once.
- If rank 0 has a heartbeat although its own host or every host is silent, the job runs on.
- If another host has no heartbeat, the job restarts after no progress for `--host-timeout`, and for longer than in any
  earlier pause.
- If all hosts have heartbeats, the supervisor waits ten times as long, or in a search for `--stall-timeout`.
"""

from __future__ import annotations

import socket
import subprocess
import threading
import time
from collections.abc import Collection, Sequence
from contextlib import suppress

from nnlo.errors import OptionsError
from nnlo.runtime.clock import running_time

_DISCARD_PORT = 9
_PING_SECONDS = 0.5
_POLL_SECONDS = 0.02
#: Seconds for the command on a host.
_SSH_TIMEOUT = 30.0


class HostPinger:
    """Pings a host on a thread until `stop`. It is silent once it has not answered for `timeout` seconds."""

    def __init__(self, name: str, timeout: float) -> None:
        self._name = name.rpartition("@")[2]
        self._addresses: list[str] = []
        self._timeout = timeout
        self._answered: float | None = None
        self._failed = 0.0
        self._failures = 0
        self._stopped = threading.Event()
        threading.Thread(target=self._run, name=f"ping {name}", daemon=True).start()

    def _run(self) -> None:
        while not self._stopped.is_set():
            began = time.monotonic()
            if not self._addresses or self.is_silent:  # a host may come back with another address
                with suppress(OSError, UnicodeError):  # the known addresses stay if the name server fails
                    found = socket.getaddrinfo(self._name, _DISCARD_PORT, type=socket.SOCK_STREAM)
                    self._addresses = [str(address[0]) for *_, address in found]
            answering = next(filter(_ping, self._addresses), None)
            if answering is None:
                self._failures += 1
                self._failed = time.monotonic()
            else:
                self._addresses = [answering]
                self._failures = 0
                self._answered = began
            self._stopped.wait(began + _PING_SECONDS - time.monotonic())

    def stop(self) -> None:
        self._stopped.set()

    @property
    def has_answered(self) -> bool:
        return self._answered is not None

    @property
    def is_failing(self) -> bool:
        return self.has_answered and self._failures > 0

    @property
    def is_silent(self) -> bool:
        """Only failed pings count, not the time for which this process was suspended."""
        return self._answered is not None and self._failures * _PING_SECONDS >= self._timeout

    def wait_for_verdict(self, since: float) -> None:
        """Wait until the host has answered after the time `since`, is silent, or turns out not to take pings."""
        while not self.is_silent and (self._answered or self._failed) < since:
            time.sleep(_POLL_SECONDS)


class HostProbes:
    """Watches a changing set of hosts.

    Args:
        timeout: The seconds after which a host that does not answer pings is dead.
        ssh: The command that reaches a host; None if the batch system looks after the hosts.

    Attributes:
        complaints: Why hosts were left out by the last `find_alive`, by name.
        ssh_flags: Further flags of ssh for some hosts.
    """

    def __init__(self, timeout: float, ssh: Sequence[str] | None) -> None:
        self._timeout = timeout
        self._ssh = ssh
        self._has_ssh_worked = False
        self._pingers: dict[str, HostPinger] = {}
        self._running: list[subprocess.Popen[bytes]] = []
        self.complaints: dict[str, str] = {}
        self.ssh_flags: dict[str, list[str]] = {}

    def watch(self, names: Collection[str]) -> None:
        """Ping these hosts from now on, and no others."""
        for name in self._pingers.keys() - names:
            self._pingers.pop(name).stop()
        for name in names - self._pingers.keys():
            self._pingers[name] = HostPinger(name, self._timeout)

    def is_any_failing(self, names: Collection[str]) -> bool:
        """Whether the last ping has failed for one of these hosts that has answered before."""
        return any(self._pingers[name].is_failing for name in names)

    def find_silent(self, names: Collection[str]) -> list[str]:
        return [name for name in names if self._pingers[name].is_silent]

    def find_alive(self, cleanup: str) -> list[str]:
        """Run the shell command `cleanup` on all hosts; returns those that answer."""
        began = time.monotonic()
        deadline = running_time() + _SSH_TIMEOUT
        self._end_commands()
        commands = {name: self._start(login, cleanup) for name in self._pingers if (login := self.login_of(name))}
        for pinger in self._pingers.values():  # meanwhile, a silent host may come back
            pinger.wait_for_verdict(began)
        faults = {name: _wait_for_command(command, self._pingers[name], deadline) for name, command in commands.items()}
        self._has_ssh_worked |= None in faults.values()
        self.complaints = {}
        for name, pinger in self._pingers.items():
            fault = faults.get(name)
            if pinger.is_silent:
                self.complaints[name] = "it does not answer"
            elif fault and (self._has_ssh_worked or not pinger.has_answered):  # else the launcher may know another way
                self.complaints[name] = fault
        return [name for name in self._pingers if name not in self.complaints]

    def login_of(self, name: str) -> list[str]:
        """The command that runs a further word on a host; empty for this host, and without ssh."""
        return [*self._ssh, *self.ssh_flags.get(name, ()), name] if self._ssh and not _is_local(name) else []

    def _start(self, ssh: Sequence[str], line: str) -> subprocess.Popen[bytes]:
        nothing = subprocess.DEVNULL
        try:
            process = subprocess.Popen(
                [*ssh, line], stdin=nothing, stdout=nothing, stderr=subprocess.PIPE, start_new_session=True
            )
        except OSError as error:
            raise OptionsError(f"--ssh {ssh[0]}: {error.strerror}: name a command that reaches the hosts") from None
        self._running.append(process)
        return process

    def _end_commands(self) -> None:
        for process in self._running:
            with process:
                process.kill()
        self._running = []

    def close(self) -> None:
        self.watch(())
        self._end_commands()


def _ping(address: str) -> bool:
    try:
        socket.create_connection((address, _DISCARD_PORT), _PING_SECONDS).close()
    except OSError as error:
        return isinstance(error, ConnectionRefusedError)
    return True


def _wait_for_command(process: subprocess.Popen[bytes], pinger: HostPinger, deadline: float) -> str | None:
    """Why a command on a host has failed; None if it has not."""
    while True:
        try:
            _, said = process.communicate(timeout=_POLL_SECONDS)
        except subprocess.TimeoutExpired:
            if process.poll() == 0:  # a master connection of ssh may keep the pipe open
                return None
            if pinger.is_silent or running_time() > deadline:
                return "--ssh does not reach it"
        else:
            lines = said.decode(errors="replace").strip().splitlines() or [f"exit code {process.returncode}"]
            return f"--ssh does not reach it ({lines[-1]})" if process.returncode else None


def _is_local(name: str) -> bool:
    own = socket.gethostname()
    return name in ("localhost", "127.0.0.1", own, own.partition(".")[0])
