"""SIGALRM, which Flux sends to all processes of a job at its time limit, 5 s before it kills them.

Scripts use the same signal for their own timers. So nnlo handles it only under Flux, and only if the script does not.
"""

from __future__ import annotations

import os
import signal


def list_time_limit_signals() -> tuple[signal.Signals, ...]:
    """SIGALRM in a job of Flux; nothing elsewhere, since other batch systems send SIGTERM."""
    return (signal.SIGALRM,) if "FLUX_JOB_ID" in os.environ else ()


def survive_time_limit() -> None:
    """Keep a process that a rank has started alive while the rank saves. A handler of the script stays in place."""
    for number in list_time_limit_signals():
        if signal.getsignal(number) is signal.SIG_DFL:
            signal.signal(number, signal.SIG_IGN)
