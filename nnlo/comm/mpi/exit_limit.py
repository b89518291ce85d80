"""Limits how long a rank that exits with a code other than 0 waits for the others to leave the script.

They may be saving, or waiting for this rank in an MPI call of the script's own. Only the time tells these apart.
"""

from __future__ import annotations

import math
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from nnlo.comm.base import Transport
from nnlo.comm.mpi import world
from nnlo.comm.mpi.lifecycle import MPI, abort
from nnlo.comm.mpi.transport import MpiTransport
from nnlo.runtime.clock import running_time
from nnlo.runtime.forks import exit_code_of
from nnlo.runtime.status import report_error


@contextmanager
def limit_exit(
    transport: Transport, status: object, seconds: float, is_alone: Callable[[], bool], is_training: Callable[[], bool]
) -> Iterator[None]:
    """End the job if the body waits too long for the other ranks.

    Args:
        transport: The transport on which the body waits.
        status: The argument of the script's `sys.exit`, which gives the job its code.
        seconds: The longest wait; 0 for no limit.
        is_alone: Whether the others may not be exiting. Only such time counts.
        is_training: Whether the training is still running, so that it fails with the job.
    """
    assert isinstance(transport, MpiTransport)
    rank = MPI.COMM_WORLD.rank
    code = exit_code_of(status)
    message = "" if isinstance(status, int) else f" ({status})"  # which Python would print only after the wait
    start = running_time()
    remind_after = world.REMINDER_DELAY

    def say(text: str) -> None:
        print(f"nnlo: rank {rank} exits with code {code}{message}, and {text}", file=sys.stderr, flush=True)

    def check() -> None:
        nonlocal start, remind_after
        if not is_alone():
            start = running_time()
            return
        waited = running_time() - start
        if 0 < seconds < waited:
            time.sleep(min(rank * world.REPORT_DELAY, world.MAX_REPORT_DELAY))
            if is_training():
                report_error(SystemExit(code))
            say(
                f"ends the job, since other ranks have not left the script within {seconds:g} s: "
                "exit on all ranks, or raise stall_timeout if they need more time"
            )
            abort(code)
        if waited > remind_after:
            remind_after = math.inf
            limit = f"for up to {seconds:g} s" if seconds else "without a limit"
            say(f"waits {limit} for the other ranks to leave the script (half of stall_timeout)")

    # Unlike the watchdog's thread, the alarm may call MPI at any thread level.
    liveness = transport.engine.liveness
    earlier = liveness.alarm
    liveness.alarm = check
    try:
        yield
    finally:
        liveness.alarm = earlier
