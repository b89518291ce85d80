"""Runs `nnlo check` on each rank: first a single process runs the script as the reference, then all ranks do.

The script has the main thread. A second thread sends the rank's record to rank 0, receives the exit code, and then
interrupts the main thread to exit. So all ranks end in order, whether the script has failed, hangs or waits.
"""

from __future__ import annotations

import math
import multiprocessing
import os
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cache
from multiprocessing.connection import Connection
from typing import NoReturn

import nnlo.runtime.fast_import  # noqa: F401
from nnlo.check.record import Record
from nnlo.check.recorder import Recorder
from nnlo.check.script import POLL_SECONDS, end_children, exit_on, poll_record, run_script
from nnlo.check.verdict import (
    CANNOT_TELL,
    DISTURBED_RUNS,
    WRONG_USE,
    Judgement,
    find_draws_before_failure,
    judge,
    judge_failure,
)
from nnlo.comm import world_comm
from nnlo.errors import OptionsError
from nnlo.runtime.launcher import LAUNCHERS, RANK_VARIABLES, launched_rank

#: Tells the main thread to end the process. Neither launchers nor scripts use it.
_END_SIGNAL = signal.SIGURG
#: Seconds for the main thread to react to that signal, which it cannot do within native code.
_END_SECONDS = 10.0
#: Seconds to wait after a rank has failed, since a lower rank may still report the same failure, or its cause.
_FAILURE_SECONDS = 0.5
_NATIVE_HANG = "hangs in native code"
#: Prefixes of the launchers' environment variables, which would make the single process act as an MPI rank.
_MARKS = ("PMI_", "PMIX_", "OMPI_", "PRTE_", "SLURM_STEP", *RANK_VARIABLES, *(known.mark for known in LAUNCHERS))


class _OneProcess:
    """A child process for one single-process run of the script. It is forked before MPI starts, and awaits `run`."""

    def __init__(self, script: Sequence[str], steps: int, timeout: float) -> None:
        self._timeout = timeout
        self._connection, other_end = multiprocessing.Pipe()
        self._process = multiprocessing.get_context("fork").Process(target=self._main, args=[script, steps, other_end])
        self._process.name = multiprocessing.current_process().name
        self._process.start()
        other_end.close()

    def run(self, disturbance: int = 0, rereads: bool = False) -> Record:
        """Let the child process run the script, and return its record, or a failure if it dies or hangs.

        The arguments are those of `Recorder`.
        """
        self._connection.send((disturbance, rereads))
        deadline = time.monotonic() + self._timeout + _END_SECONDS
        while time.monotonic() < deadline:
            with suppress(EOFError):
                if self._connection.poll(POLL_SECONDS):
                    if isinstance(record := self._connection.recv(), Record):
                        self._process.join(_END_SECONDS)  # which frees its GPU
                        return record
                    deadline = time.monotonic() + self._timeout + _END_SECONDS
                    continue
            if (code := self._process.exitcode) is not None and not self._connection.poll():
                break
        return Record(failure=_NATIVE_HANG if code is None else f"dies with code {code}")

    def _main(self, script: Sequence[str], steps: int, connection: Connection) -> None:
        self._connection.close()
        for name in [name for name in os.environ if name.startswith(_MARKS)]:
            del os.environ[name]
        multiprocessing.set_start_method(None, force=True)  # the script may choose one
        with suppress(EOFError, KeyboardInterrupt):
            disturbance, rereads = connection.recv()
            recorder = Recorder(steps, disturbance=disturbance, rereads=rereads)
            _handle_signals(lambda: 0)
            threading.Thread(target=self._report, args=[recorder, connection], daemon=True).start()
            run_script(script, recorder, rank=0)

    def _report(self, recorder: Recorder, connection: Connection) -> None:
        """In the child, send rank 0 a heartbeat after each step and then the record; exit then, or if rank 0 dies."""
        last_step = recorder.last_step
        with suppress(OSError):
            while not connection.poll(POLL_SECONDS):
                if record := poll_record(recorder, self._timeout):
                    connection.send(record)
                    break
                if last_step != recorder.last_step:
                    last_step = recorder.last_step
                    connection.send(None)
        _interrupt_script()
        end_children()
        os._exit(0)


def _handle_signals(get_code: Callable[[], int]) -> None:
    exit_on(_END_SIGNAL, get_code)
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        exit_on(number, lambda: CANNOT_TELL, finalizes=False)


def _interrupt_script() -> None:
    """Signal the main thread, which runs the script, to exit the process. Returns only if it has not in time."""
    signal.pthread_kill(threading.main_thread().ident or 0, _END_SIGNAL)
    time.sleep(_END_SECONDS)


class CheckJob:
    """Runs `nnlo check` on one MPI rank. Rank 0 also starts the single-process runs, and prints the verdict.

    `script` is a file or `-m MODULE`, and its arguments. The other arguments are those of `CheckOptions`.
    """

    def __init__(self, script: Sequence[str], steps: int, timeout: float) -> None:
        self._script = script
        self._timeout = timeout
        self._answers = os.fdopen(os.dup(1), "w")  # the script's standard output is hidden
        runs = 3 + DISTURBED_RUNS if launched_rank() == 0 else 0
        self._alone = [_OneProcess(script, steps, timeout) for _ in range(runs)]
        os.environ["MPI4PY_RC_THREAD_LEVEL"] = "multiple"
        try:
            self._comm = world_comm().Dup()
            if self._comm.size == 1:  # under a launcher that gives no size
                raise OptionsError("there are no ranks to compare one process with: start several")
        except BaseException:
            end_children()
            raise
        self._recorder = Recorder(steps, self._comm.size, self._comm.rank)
        self._may_start = threading.Event()
        self._code = 0

    def run(self) -> NoReturn:
        """Run the script under the check, and exit the process. Only rank 0 exits with the verdict's code."""
        _handle_signals(lambda: self._code)
        threading.Thread(target=self._take_part, daemon=True).start()
        self._may_start.wait()
        run_script(self._script, self._recorder, self._comm.rank)

    def _take_part(self) -> None:
        from nnlo.comm.mpi.lifecycle import abort_with_code, unlink_mpich_memory

        unlink_mpich_memory()
        code = CANNOT_TELL
        try:
            code = self._follow() if self._comm.rank else self._lead()
            self._code = 0 if self._comm.rank else code
            _interrupt_script()
        except Exception:
            traceback.print_exc(file=sys.__stderr__)
        end_children()
        abort_with_code(code)

    def _start_script(self, expected: Record) -> None:
        self._recorder.expected = expected
        self._recorder.last_step = time.monotonic()
        self._may_start.set()

    def _tell_all(self, message: Record | int | None) -> None:
        """Send all other ranks an order: a `Record` starts the script, None ends recording, an int is the exit code."""
        for rank in range(1, self._comm.size):
            self._comm.send(message, rank)

    def _lead(self) -> int:
        alone = self._alone.pop().run()
        if alone.failure:
            verdict = judge_failure(alone, "in one process")
        else:
            self._tell_all(alone.strip())
            self._start_script(alone.strip())
            verdict = self._judge(alone, self._collect())
        print(verdict.text, file=sys.__stderr__ if verdict.code == WRONG_USE else self._answers, flush=True)
        self._tell_all(verdict.code)
        return verdict.code

    def _collect(self) -> dict[int, Record]:
        """On rank 0, wait for all ranks' records, and return them by rank. A rank that hangs may be missing.

        If one rank fails, the others are told to send what they have recorded so far.
        """
        records: dict[int, Record] = {}
        deadline = math.inf
        while len(records) < self._comm.size and time.monotonic() < deadline:
            self._receive(records)
            if 0 in records:
                deadline = min(deadline, time.monotonic() + self._timeout + _END_SECONDS)
            if any(record.failure for record in records.values()):
                deadline = min(deadline, time.monotonic() + _FAILURE_SECONDS)
        if any(record.failure for record in records.values()):
            self._tell_all(None)
            self._recorder.complete()
            deadline = time.monotonic() + _END_SECONDS
            while len(records) < self._comm.size and time.monotonic() < deadline:
                self._receive(records)
        return dict(sorted(records.items()))

    def _receive(self, records: dict[int, Record]) -> None:
        """Add the records that ranks have finished to `records`, by rank, and sleep for one polling interval."""
        if own := poll_record(self._recorder, self._timeout):
            records[0] = own
        while self._comm.iprobe():
            rank, records[rank] = self._comm.recv()
        time.sleep(POLL_SECONDS)

    def _judge(self, alone: Record, records: dict[int, Record]) -> Judgement:
        # An error of the check on one rank may make the script fail on the others.
        for rank, record in sorted(records.items(), key=lambda item: not item[1].is_own_error):
            if record.failure:
                where = f"on rank {rank} of {self._comm.size}, but not in one process"
                return judge_failure(record, where, find_draws_before_failure(alone, list(records.values())))
        if len(records) < self._comm.size:
            return judge_failure(Record(failure=_NATIVE_HANG), "on one of the ranks")
        repeat = cache(lambda disturbance: self._alone.pop().run(disturbance))
        return judge(alone, list(records.values()), repeat, lambda: self._alone.pop().run(rereads=True).rereading)

    def _follow(self) -> int:
        sending = None
        deadline = math.inf
        while time.monotonic() < deadline:
            if self._comm.iprobe(0):
                message: Record | int | None = self._comm.recv(source=0)
                if isinstance(message, int):
                    return message
                if message is None:
                    self._recorder.complete()
                else:
                    self._start_script(message)
            if sending is not None:
                sending.Test()
            elif self._may_start.is_set() and (record := poll_record(self._recorder, self._timeout)):
                sending = self._comm.isend((self._comm.rank, record), 0)
                deadline = time.monotonic() + self._timeout + _END_SECONDS if record.failure else math.inf
            time.sleep(POLL_SECONDS)
        if self._comm.rank == 1:
            print(judge_failure(Record(failure=_NATIVE_HANG), "on rank 0").text, file=self._answers, flush=True)
        return CANNOT_TELL
