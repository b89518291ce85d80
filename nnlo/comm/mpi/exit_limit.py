"""Limits how long a rank that exits with a code other than 0 waits for the others to leave the script.

They may be saving, or waiting for this rank in an MPI call of the script's own. Only the time tells these apart.
"""

from __future__ import annotations

import math
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager

from nnlo.comm.base import Transport
from nnlo.comm.mpi import world
from nnlo.comm.mpi.lifecycle import MPI, abort
from nnlo.comm.mpi.transport import MpiTransport
from nnlo.runtime.clock import running_time
from nnlo.runtime.status import report_error


@contextmanager
def limit_exit(transport: Transport, code: int, seconds: float, is_training: bool) -> Iterator[None]:
    """End the job with `code` if the body waits on `transport` for more than `seconds`; 0 for no limit.

    With `is_training`, the training then counts as failed.
    """
    assert isinstance(transport, MpiTransport)
    rank = MPI.COMM_WORLD.rank
    start = running_time()
    remind_after = world.REMINDER_DELAY

    def say(text: str) -> None:
        print(f"nnlo: rank {rank} exits with code {code}, and {text}", file=sys.stderr, flush=True)

    def check() -> None:
        nonlocal remind_after
        waited = running_time() - start
        if 0 < seconds < waited:
            time.sleep(min(rank * world.REPORT_DELAY, world.MAX_REPORT_DELAY))
            if is_training:
                report_error(SystemExit(code))
            say(
                f"ends the job, since other ranks have not left the script within {seconds:g} s: "
                "exit on all ranks, or raise stall_timeout if they need more time"
            )
            abort(code)
        if waited > remind_after:
            remind_after = math.inf
            limit = f"for up to {seconds:g} s" if seconds else "without a limit"
            say(f"waits {limit} for the other ranks to leave the script (stall_timeout)")

    # Unlike the watchdog's thread, the alarm may call MPI at any thread level.
    liveness = transport.engine.liveness
    earlier = liveness.alarm
    liveness.alarm = check
    try:
        yield
    finally:
        liveness.alarm = earlier
