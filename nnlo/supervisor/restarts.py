"""Decides when a job is started again, on which hosts, and when to give up.

Behind a wrapper that clears the environment, every failure before the training counts as a failure to launch, and is
retried after a pause.

The request to save goes through the checkpoint folder, so it also reaches ranks behind a container's launcher or such a
wrapper.
"""

from __future__ import annotations

import json
import math
import shlex
import signal
import sys
import time
import uuid
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from types import FrameType
from typing import Any, NamedTuple

from nnlo.errors import Cause, FileSystemError, OptionsError, Preempted, StorageError, TrainingError
from nnlo.options import MOST_SECONDS, Options, option
from nnlo.runtime.clock import running_time
from nnlo.runtime.launcher import list_time_limit_signals
from nnlo.runtime.reservation import LEASE_SECONDS, LOCK_FILE, Reservation
from nnlo.runtime.status import ATTEMPTS_FILE, COMPLETE, StatusFile, has_begun, read_attempts, read_status
from nnlo.runtime.supervision import SUPERVISOR_FILE
from nnlo.supervisor import slurm
from nnlo.supervisor.attempt import STEP_SECONDS, Attempt, cleanup_command
from nnlo.supervisor.hostfile import (
    HostList,
    count_cores,
    fill_command,
    find_hosts_with_rank_per_core,
    find_placeholders,
    read_hosts,
)
from nnlo.supervisor.probes import HostProbes
from nnlo.text.redaction import redact_command
from nnlo.training.signals import is_second_ctrl_c, restore_handlers

PROG = "nnlo supervise"
#: Endings of an attempt besides the states and causes of status.json.
HOST_LOST = "host lost"
NOT_LAUNCHED = "not launched"
RESIZED = "resized"
PREEMPTED = "preempted"
#: The endings that are no fault of the job, so that another attempt may succeed.
_RESTARTED = (Cause.LOST, Cause.STALL, Cause.IO, HOST_LOST, NOT_LAUNCHED, RESIZED, PREEMPTED)
_SIGNALS = (signal.SIGUSR1, signal.SIGTERM, signal.SIGINT, signal.SIGHUP)
_POLL_SECONDS = 0.2
#: Seconds that a job gets to end by itself once it has reported a lost rank or a stall, or has nothing to save.
_EXIT_SECONDS = 2.0
#: The pause after a failed launch or an I/O error, which doubles with each further one in a row.
_FIRST_PAUSE_SECONDS = 2.0
_MAX_PAUSE_SECONDS = 300.0
#: MPICH's mpirun exits with the number of the signal that has killed a rank, and other launchers with 128 more.
_KILL_CODES = (signal.SIGKILL, signal.SIGUSR1, signal.SIGTERM)


@dataclass(frozen=True, kw_only=True)
class SuperviseOptions(Options):
    """Supervision"""

    checkpoint: Path | None = option(None, help="the job's checkpoint folder, which all hosts share", metavar="BASE")
    hosts: Path | None = option(
        None,
        help="a file with a line 'NAME RANKS' for each host; if it changes, the job saves and goes on with the new "
        "hosts; in a Slurm allocation, the default is the allocation's nodes",
        metavar="FILE",
    )
    max_restarts: int = option(
        3, help="give up after this many restarts in a row without a newer checkpoint", metavar="N", at_least=0
    )
    requeue: bool = option(False, help="requeue the Slurm job when it is preempted")
    host_timeout: float = option(
        3.0,
        help="seconds after which a host that does not answer counts as dead",
        metavar="SECONDS",
        at_least=1,
        at_most=MOST_SECONDS,
    )
    ssh: str = option(
        "ssh -o BatchMode=yes -o ConnectTimeout=10",
        help="the command that reaches the hosts of --hosts; it is given a host and a line for its shell",
        metavar="COMMAND",
    )


class Ending(NamedTuple):
    """How an attempt has ended, in a word and in a sentence, and the supervisor's exit code if it was the last."""

    cause: str
    detail: str = ""
    exit_code: int = 1


class Supervisor:
    """Runs `command`, whose training keeps its checkpoints in `folder`. Raises OptionsError for wrong use."""

    def __init__(self, options: SuperviseOptions, folder: Path, command: Sequence[str]) -> None:
        self._options = options
        self._folder = folder
        self._command = command
        self._name = uuid.uuid4().hex
        self._attempts = 0
        self._request: dict[str, Any] = {}
        self._signal: signal.Signals | None = None
        self._signalled_at = 0.0
        self._is_urgent = False
        self._hosts = self._list_hosts()
        self._edited_hosts: HostList | str = self._hosts
        self._refused_hosts: HostList | str | None = None
        self._used_hosts: set[str] = set()
        self._probes = HostProbes(options.host_timeout, shlex.split(options.ssh) if options.hosts else None)
        if options.requeue and not slurm.is_in_allocation():
            raise OptionsError("--requeue is for a Slurm job: submit this command with sbatch, or drop it")

    def _list_hosts(self) -> HostList:
        placeholders = find_placeholders(self._command)
        if self._options.hosts is not None:
            if not {"{hostfile}", "{hosts}"}.intersection(placeholders):
                raise OptionsError("--hosts: pass them on, as in mpirun -hostfile {hostfile} -np {ranks}")
            return read_hosts(self._options.hosts)
        if slurm.is_in_allocation():
            return HostList(slurm.list_nodes())
        if placeholders:
            raise OptionsError(f"the command has {placeholders[0]}: give --hosts, or run it in a Slurm allocation")
        return HostList({})

    def run(self) -> int:
        """Run attempts until the training has ended, or none can succeed; returns the exit code."""
        with ExitStack() as stack:
            signals = (*_SIGNALS, *list_time_limit_signals())
            watched = [number for number in signals if signal.getsignal(number) is not signal.SIG_IGN]
            handlers = {number: signal.signal(number, self._on_signal) for number in watched}
            stack.callback(lambda: restore_handlers(handlers, expects_copies=self._signal is not None))
            stack.callback(self._probes.close)
            reservation = self._reserve(SUPERVISOR_FILE, self._name)
            stack.callback(reservation.release, remove=True)
            reservation.progress = lambda: self._request
            ending = self._run_attempts()
            if ending.cause == PREEMPTED and self._options.requeue and self._signal is not signal.SIGINT:
                _say("the job is requeued" if slurm.requeue() else "Slurm has ended the job, so it is not requeued")
            return ending.exit_code

    def _on_signal(self, number: int, _: FrameType | None) -> None:
        if self._signal is None:
            self._signal = signal.Signals(number)
            self._signalled_at = time.monotonic()
        elif is_second_ctrl_c(number, self._signalled_at):
            self._is_urgent = True

    def _reserve(self, name: str, job: str) -> Reservation:
        subject = f"--checkpoint {self._folder}"
        try:
            self._folder.mkdir(parents=True, exist_ok=True)
            return Reservation(self._folder / name, job, subject, "name another folder")
        except OSError as error:
            raise StorageError(f"{subject}: cannot write there ({error.strerror}): name another folder") from None

    def _run_attempts(self) -> Ending:
        restarts = 0  # in a row, without a newer checkpoint
        pause = _FIRST_PAUSE_SECONDS
        hosts = self._find_hosts()
        ending = _preempted_outside_training(read_status(self._folder))
        while self._signal is None:
            if self._hosts.ranks and not hosts:
                if restarts >= self._options.max_restarts:
                    raise TrainingError("no host is left")
                status = {}
            else:
                ending, hosts = self._run_attempt(hosts)
                if ending.cause not in _RESTARTED or (ending.cause == PREEMPTED and self._options.requeue):
                    return ending
                status = read_status(self._folder)
            if self._signal is not None:
                break
            if status.get("has_saved"):
                restarts = 0
                pause = _FIRST_PAUSE_SECONDS
            if restarts >= self._options.max_restarts and ending.cause != RESIZED:
                message = f"giving up after {restarts} restarts without a newer checkpoint (--max-restarts)"
                if ending.cause != NOT_LAUNCHED:
                    raise TrainingError(message)
                _say(message)
                return ending  # with the command's own exit code
            restarts += 1
            if has_begun(status) and ending.cause != Cause.IO:
                pause = _FIRST_PAUSE_SECONDS
            else:
                self._pause(pause)
                pause = min(2 * pause, _MAX_PAUSE_SECONDS)
                hosts = self._find_hosts()
        if ending.exit_code == Preempted.exit_code:
            return _preempted()
        _say(f"stopped by {self._signal.name} without a new checkpoint")
        return Ending(PREEMPTED)

    def _pause(self, seconds: float) -> None:
        """Wait before the next attempt, unless a signal arrives."""
        _say(f"trying again in {seconds:g} s")
        deadline = time.monotonic() + seconds
        while self._signal is None and time.monotonic() < deadline:
            time.sleep(_POLL_SECONDS)
            self._follow_hosts_file()

    def _find_hosts(self) -> dict[str, int]:
        """End what earlier attempts have left on the hosts; returns the ranks of those that answer."""
        ranks = self._hosts.ranks
        self._probes.ssh_flags |= self._hosts.list_ssh_flags()
        self._probes.watch(ranks.keys() | self._used_hosts)
        alive = set(self._probes.find_alive(cleanup_command(self._name, self._attempts)))
        complaints = self._probes.complaints
        if ranks and self._options.hosts is None:
            complaints |= dict.fromkeys(slurm.find_dead_nodes(list(ranks)), "Slurm has given it up")
            complaints |= dict.fromkeys(slurm.find_removed_nodes(list(ranks)), "Slurm has taken it from the job")
        for name in ranks.keys() & complaints.keys():
            _say(f"{name} is left out: {complaints[name]}")
        return {name: count for name, count in ranks.items() if name in alive and name not in complaints}

    def _count_cores(self, hosts: dict[str, int]) -> dict[str, int]:
        """The ranks of the hosts on which the launcher starts a rank for each core."""
        names = find_hosts_with_rank_per_core(self._command, self._hosts)
        cores = count_cores({name: self._probes.login_of(name) for name in names if name in hosts})
        for name, count in cores.items():
            if not count:
                _say(f"{name} does not tell its cores, so it counts as one rank: write '{name} slots=N' in --hosts")
        return {name: count or 1 for name, count in cores.items()}

    def _run_attempt(self, hosts: dict[str, int]) -> tuple[Ending, dict[str, int]]:
        """Run an attempt on these hosts, and log it; returns how it has ended, and the hosts for the next."""
        hosts = hosts | self._count_cores(hosts)
        self._attempts += 1
        job = f"{self._name}-{self._attempts}"
        self._request = {"attempt": job, "save": False}
        status_file = StatusFile(self._folder, job)
        reservation = self._reserve(LOCK_FILE, job)  # from here on, an earlier attempt can commit nothing
        status_file.begin()
        reservation.release()
        command = fill_command(self._command, self._hosts._replace(ranks=hosts), self._folder / "hostfile")
        number = len(read_attempts(self._folder)) + 1
        started = datetime.now(UTC).isoformat(timespec="seconds")
        _say(f"attempt {number}: {redact_command(command)}")
        self._used_hosts = set(hosts)
        attempt = Attempt(command, job, self._folder, is_restart=self._attempts > 1)
        try:
            observed, code = self._watch(attempt, hosts)
            status = attempt.read_status()  # before ranks report how they are being ended
        finally:
            attempt.kill()
        next_hosts = self._find_hosts()
        dead = [name for name in hosts if name in self._probes.complaints]
        ending = self._judge(status, observed, code, dead)
        if ending.cause in (Cause.LOST, Cause.STALL, HOST_LOST):
            status_file.update(state="failed", exit_code=1, cause=ending.cause, error=ending.detail)
        elif status.get("state") == "starting" and ending.cause == PREEMPTED:
            status_file.update(state=PREEMPTED, exit_code=ending.exit_code)
        elif status.get("state") == "starting":
            status_file.update(state="failed", exit_code=ending.exit_code, cause=ending.cause, error=ending.detail)
        record = {"attempt": number, "started": started, "hosts": hosts, "cause": ending.cause, "detail": ending.detail}
        heartbeat = attempt.read_heartbeat()
        knows_work = "samples" in heartbeat and status.get("state") not in COMPLETE  # of the folder's own training
        self._log(record | _count_lost_work(heartbeat, attempt.read_status()), knows_work)
        return ending, next_hosts

    def _watch(self, attempt: Attempt, hosts: dict[str, int]) -> tuple[Ending | None, int | None]:
        """Wait until the attempt ends or must be ended; returns what only the supervisor knows, and the exit code."""
        observed = None
        needed_until = running_time()
        deadline = math.inf
        launched = self._hosts.ranks
        while (code := attempt.wait(_POLL_SECONDS)) is None and running_time() < deadline:
            status = attempt.read_status()
            attempt.read_heartbeat()
            if self._is_urgent:
                return Ending(Cause.INTERRUPTED, "a second Ctrl-C has ended it at once"), None
            if silent := self._find_lost_hosts(attempt, hosts):
                return Ending(HOST_LOST, f"no answer from {', '.join(silent)}"), None
            if status.get("state") == "starting" and attempt.waits_for_step():
                return Ending(NOT_LAUNCHED, f"Slurm has not started srun's step within {STEP_SECONDS:g} s"), None
            if attempt.has_stalled(status.get("stall_timeout", 0.0)):
                return Ending(Cause.STALL, "rank 0 has stopped its heartbeat (--stall-timeout)"), None
            if status.get("cause") in (Cause.LOST, Cause.STALL):
                deadline = min(deadline, running_time() + _EXIT_SECONDS)
            self._follow_hosts_file()
            if self._signal is None and self._hosts.ranks != launched and status.get("state") == "running":
                observed = Ending(RESIZED, f"{self._options.hosts} has changed", Preempted.exit_code)
            if self._signal is not None or observed is not None:
                self._request["save"] = True
            may_save = status.get("state") in ("running", PREEMPTED) or status.get("saves_elsewhere")
            if self._signal is None or may_save or attempt.holds_folder():
                needed_until = running_time()
            elif running_time() > needed_until + _EXIT_SECONDS:
                break
        if code is not None and self._signal is not None:
            self._wait_for_save(attempt)
        return observed, code

    def _wait_for_save(self, attempt: Attempt) -> None:
        """Let ranks save that have outlived the command: a signal to all processes of a job kills a shell script."""
        self._request["save"] = True
        while not self._is_urgent and attempt.read_status().get("cause") is None and attempt.is_beating(LEASE_SECONDS):
            time.sleep(_POLL_SECONDS)

    def _find_lost_hosts(self, attempt: Attempt, hosts: dict[str, int]) -> list[str]:
        """The hosts that do not answer, unless the job's heartbeat shows that the job goes on."""
        if self._probes.is_any_failing(hosts):
            attempt.read_host_heartbeats()
        silent = self._probes.find_silent(hosts)
        timeout = self._options.host_timeout
        if not silent or not attempt.is_beating(timeout):
            return silent
        are_probes_wrong = len(silent) == len(hosts) or attempt.read_heartbeat().get("host") in silent
        return silent if attempt.stands_still(timeout) and not are_probes_wrong else []

    def _follow_hosts_file(self) -> None:
        """Take over a change once the file has been read twice alike, since an editor may be writing it."""
        if self._options.hosts is None:
            return
        try:
            latest: HostList | str = read_hosts(self._options.hosts)
        except (OptionsError, FileSystemError) as error:
            latest = str(error)
        if latest == self._edited_hosts and isinstance(latest, HostList):
            self._hosts = latest
        elif latest == self._edited_hosts and latest != self._refused_hosts:
            _say(f"{latest}; the hosts stay as they are")
        self._refused_hosts = latest if latest == self._edited_hosts else None
        self._edited_hosts = latest

    def _judge(self, status: dict[str, Any], observed: Ending | None, code: int | None, dead: list[str]) -> Ending:
        """How an attempt has ended. The launcher's exit code counts only before and after the training."""
        state = status.get("state")
        cause = status.get("cause")
        if state in COMPLETE and code == 0:
            return Ending(state, exit_code=0)
        if state == PREEMPTED and cause is None:
            return observed if observed and observed.cause == RESIZED else _preempted()
        if observed is not None and observed.cause != RESIZED:
            return observed
        if dead:
            return Ending(HOST_LOST, f"no answer from {', '.join(dead)}")
        if cause is not None:
            return Ending(cause, status.get("error", ""), status.get("exit_code") or 1)
        if not status:
            return Ending(Cause.USAGE, f"another job has taken over {self._folder}", OptionsError.exit_code)
        if state != "running" and (self._signal is not None or code == Preempted.exit_code):
            return _preempted_outside_training(status)
        is_unfinished = has_begun(status) and state not in COMPLETE
        if is_unfinished or code is None or not 0 <= code <= 128 or code in _KILL_CODES:
            return Ending(Cause.LOST, f"a process has died, and the launcher's exit code is {code}")
        if code != 0 and state == "starting" and not status.get("has_started"):
            return Ending(NOT_LAUNCHED, f"the command has ended with exit code {code} before a rank reported", code)
        if code != 0:
            return Ending(Cause.EXCEPTION, f"the command has ended with exit code {code} outside of a training", code)
        if self._attempts > 1:  # Open MPI exits with 0 when its daemon on a host dies
            return Ending(Cause.LOST, "the launcher has ended before the training began")
        advice = f"give it --checkpoint {shlex.quote(str(self._folder))} too, on a disk that all hosts share"
        return Ending(Cause.USAGE, f"the command has ended without a training: {advice}", OptionsError.exit_code)

    def _log(self, record: dict[str, Any], knows_work: bool) -> None:
        text = ": ".join(filter(None, (f"attempt {record['attempt']}", record["cause"], record["detail"])))
        if knows_work:
            text += f"; {record['lost_samples']:,} samples and {record['lost_seconds']:.1f} s of training are lost"
        _say(text)
        with suppress(OSError), open(self._folder / ATTEMPTS_FILE, "a", encoding="utf-8") as file:
            file.write(f"{json.dumps(record)}\n")


def _preempted() -> Ending:
    return Ending(PREEMPTED, exit_code=Preempted.exit_code)


def _preempted_outside_training(status: dict[str, Any]) -> Ending:
    """Nothing is lost, but exit code 85 promises a checkpoint."""
    return _preempted() if status.get("checkpoint") else Ending(PREEMPTED, "there is no checkpoint yet")


def _count_lost_work(heartbeat: dict[str, Any], status: dict[str, Any]) -> dict[str, Any]:
    """The last checkpoint, and the training between it and the last heartbeat."""
    samples = max(0, heartbeat.get("samples", 0) - status.get("samples", 0))
    seconds = max(0.0, heartbeat.get("seconds", 0.0) - status.get("seconds", 0.0)) if samples else 0.0
    return {"checkpoint": status.get("checkpoint"), "lost_samples": samples, "lost_seconds": round(seconds, 3)}


def _say(text: str) -> None:
    print(f"{PROG}: {text}", file=sys.stderr, flush=True)
