"""One run of the launcher: its processes, and what the job says of itself in the checkpoint folder.

The supervisor sees suspensions of itself, its Slurm job, the launcher, and all ranks on its host. It takes any other
suspension for a stall.
"""

from __future__ import annotations

import ctypes
import os
import shlex
import shutil
import signal
import subprocess
import sys
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import psutil

from nnlo.errors import OptionsError
from nnlo.runtime.clock import running_time
from nnlo.runtime.launcher import LAUNCHERS, RANK_VARIABLES
from nnlo.runtime.reservation import HEARTBEAT_SECONDS, LOCK_FILE
from nnlo.runtime.status import ATTEMPT_VARIABLES, read_json, read_status
from nnlo.runtime.supervision import HEARTBEATS_FOLDER
from nnlo.supervisor import slurm

#: Seconds that launchers get to end their ranks and to remove their files, before all processes are killed.
_GRACE_SECONDS = 0.7
#: The least time without a heartbeat after which rank 0 has stalled.
_MIN_STALL_SECONDS = 10.0
#: Seconds between two checks whether a silent job is suspended.
_SUSPENSION_CHECK_SECONDS = 5.0
#: How many times longer a job may train on nothing if the ranks on all its hosts are alive.
_STANDSTILL_FACTOR = 10
#: Seconds from a host's death to the first failed ping, after which the hosts' heartbeats are read.
_NOTICE_SECONDS = 1.0
#: Seconds that srun may wait for Slurm to create its step, and between two checks of that.
STEP_SECONDS = 120.0
_STEP_CHECK_SECONDS = 20.0
_PR_SET_PDEATHSIG = 1
#: The counts in the heartbeat of rank 0 that show progress. Within a long step, only the second rises.
_PROGRESS_KEYS = ("samples", "worker_heartbeats")


class Attempt:
    """Starts `command` as the attempt named `job` of the training in `folder`.

    All its processes, on every host, have that name in their environment, unless a wrapper clears it.
    With `is_restart`, srun may use the cores of an earlier step: Slurm keeps a step until it gives up a lost node.

    Raises:
        OptionsError: If the command cannot be started.
    """

    def __init__(self, command: Sequence[str], job: str, folder: Path, is_restart: bool = False) -> None:
        self._job = job
        self._folder = folder
        self._mark = f"{job}:{folder.absolute()}"
        self._heartbeat: dict[str, Any] = {}
        self._heard = 0.0
        self._advanced = 0.0
        self._longest_standstill = 0.0
        self._suspension_checked = 0.0
        self._host_beats: dict[str, bytes] = {}
        self._hosts_heard: dict[str, float] = {}
        self._earlier_steps = slurm.list_steps() if slurm.is_in_allocation() else None
        self._steps_checked = self._last_without_wait = running_time()
        with suppress(OSError):  # the job reports a full disk
            (folder / HEARTBEATS_FOLDER / job).mkdir(parents=True)
        environment = {"SLURM_KILL_BAD_EXIT": "1", **os.environ, **dict.fromkeys(ATTEMPT_VARIABLES, self._mark)}
        if is_restart and slurm.is_in_allocation():
            # Slurm holds the cores of the old step until it gives a failed node up.
            environment.setdefault("SLURM_OVERLAP", "1")
        follow_parent = None
        if sys.platform == "linux":  # so that the job ends if the supervisor is killed
            follow_parent = partial(ctypes.CDLL(None).prctl, _PR_SET_PDEATHSIG, int(signal.SIGTERM))
        try:
            self._launcher = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, env=environment, start_new_session=True, preexec_fn=follow_parent
            )
        except OSError as error:
            raise OptionsError(f"{command[0]}: {error.strerror}: give the launcher's command after --") from None

    def wait(self, seconds: float) -> int | None:
        """Wait for the launcher to end; returns its exit code, or None after `seconds`."""
        with suppress(subprocess.TimeoutExpired):
            self._launcher.wait(seconds)
        return self._launcher.returncode

    def read_status(self) -> dict[str, Any]:
        """The job's status; empty if the file is another job's."""
        status = read_status(self._folder)
        return status if status.get("job") == self._job else {}

    def read_heartbeat(self) -> dict[str, Any]:
        """What rank 0 has last said of its progress."""
        latest = read_json(self._folder / LOCK_FILE)
        if latest.get("job") == self._job and latest != self._heartbeat:
            if not self._heartbeat or any(latest.get(key) != self._heartbeat.get(key) for key in _PROGRESS_KEYS):
                if "samples" in self._heartbeat:
                    self._longest_standstill = max(self._longest_standstill, running_time() - self._advanced)
                self._advanced = running_time()
            self._heartbeat = latest
            self._heard = running_time()
        return self._heartbeat

    def holds_folder(self) -> bool:
        """Whether rank 0 has reserved the folder, and has not released it."""
        return "beat" in self.read_heartbeat()

    def is_beating(self, timeout: float) -> bool:
        """Whether rank 0 holds the folder, and was heard or suspended within the last `timeout` seconds."""
        if not self.holds_folder():
            return False
        if running_time() - max(self._heard, self._suspension_checked) > min(timeout, _SUSPENSION_CHECK_SECONDS):
            self._suspension_checked = running_time()
            if self._is_stopped() or slurm.is_suspended():
                self._heard = self._advanced = running_time()
        return running_time() - self._heard <= timeout

    def has_stalled(self, stall_timeout: float) -> bool:
        """Whether rank 0 holds the folder, and has been silent for too long; never if `stall_timeout` is 0."""
        is_silent = stall_timeout > 0 and not self.is_beating(max(stall_timeout, _MIN_STALL_SECONDS))
        return self.holds_folder() and is_silent

    def waits_for_step(self) -> bool:
        """Whether srun has waited STEP_SECONDS for a step of the allocation; call this throughout the job's start.

        Only that wait has a limit. A command may take any time before it calls srun, and so may the ranks to start.
        """
        if self._earlier_steps is None or running_time() - self._steps_checked < _STEP_CHECK_SECONDS:
            return False
        self._steps_checked = running_time()
        names = []
        for process in self._find_processes():
            with suppress(psutil.Error):
                names.append(process.name())
        steps = slurm.list_steps() if "srun" in names else None
        if steps is None or steps - self._earlier_steps:
            self._last_without_wait = running_time()
        return running_time() - self._last_without_wait >= STEP_SECONDS

    def read_host_heartbeats(self) -> None:
        """Note on which hosts ranks are alive; `stands_still` needs calls of this throughout its timeout."""
        with suppress(OSError):
            for path in (self._folder / HEARTBEATS_FOLDER / self._job).iterdir():
                beat = path.read_bytes()
                if beat != self._host_beats.get(path.name):
                    self._host_beats[path.name] = beat
                    self._hosts_heard[path.name] = running_time()

    def stands_still(self, timeout: float) -> bool:
        """Whether training has made no progress for longer than `timeout`, and than ever before.

        Ranks that are all alive get much more time. They may still be cut off from each other, but not from the disk.
        """
        counts_samples = "samples" in self.read_heartbeat()  # not in a search, nor before the training
        now = running_time()
        limit = max(timeout, self._longest_standstill)
        silence = max(timeout - _NOTICE_SECONDS, 2 * HEARTBEAT_SECONDS)
        if any(now - heard > silence for heard in self._hosts_heard.values()):
            return now - self._advanced > limit
        return counts_samples and now - self._advanced > _STANDSTILL_FACTOR * limit

    def _is_stopped(self) -> bool:
        """Whether a signal has stopped a launcher or all ranks. If only some ranks are stopped, the job stalls."""
        processes = set(self._find_processes())
        with suppress(psutil.Error):
            processes.update(psutil.Process(self._launcher.pid).children(recursive=True))
        ranks = set()
        for process in processes:
            with suppress(psutil.Error, OSError):
                if process.status() != psutil.STATUS_STOPPED:
                    continue
                variables = process.environ()
                ranks.add(tuple(map(variables.get, RANK_VARIABLES)))
                sizes = (known.read_size(variables) for known in LAUNCHERS if known.mark in variables)
                if len(ranks) >= next(sizes, 1):
                    return True
        return False

    def kill(self) -> None:
        """End all its processes on this host. Launchers are asked first, since only they can end a Slurm step."""
        processes = self._find_processes()
        launchers = []
        for process in processes:
            with suppress(psutil.Error):
                if process.pid == self._launcher.pid or process.name() == "srun":
                    process.terminate()
                    launchers.append(process)
        psutil.wait_procs(launchers, _GRACE_SECONDS)
        self._launcher.kill()
        self._launcher.wait()
        for process in {*processes, *self._find_processes()}:
            with suppress(psutil.Error):
                process.kill()
        shutil.rmtree(self._folder / HEARTBEATS_FOLDER, ignore_errors=True)

    def _find_processes(self) -> list[psutil.Process]:
        found = []
        for process in psutil.process_iter():
            with suppress(psutil.Error, OSError):
                is_in_session = os.getsid(process.pid) == self._launcher.pid
                if is_in_session or self._mark in map(process.environ().get, ATTEMPT_VARIABLES):
                    found.append(process)
        return found


def cleanup_command(supervisor: str, attempts: int) -> str:
    """A shell command that kills the processes of a supervisor's first attempts on a host, and always succeeds."""
    numbers = "|".join(map(str, range(attempts + 1)))
    pattern = f"^({'|'.join(ATTEMPT_VARIABLES)})={supervisor}-({numbers}):"
    script = f"grep -lszE {shlex.quote(pattern)} /proc/[0-9]*/environ | cut -d/ -f3 | xargs -r kill -KILL; true"
    return f"sh -c {shlex.quote(script)}"
