"""Lets asynchronous workers that share a core take turns batch by batch.

Linux switches between them every few milliseconds, and each time the next one has to fill the caches again. Since
version 6.12, a thread may ask for longer turns (sched_setattr(2), `sched_runtime`); its share of the core stays the
same. Older kernels ignore the request. Turns of many batches would make the other workers' updates very stale.
"""

from __future__ import annotations

import ctypes
import os
import platform
import struct
import time

#: The number of the system call, by processor: glibc has a function for it only since version 2.41.
SCHED_SETATTR = {"x86_64": 314, "aarch64": 274, "ppc64le": 355}.get(platform.machine())
#: struct sched_attr: size, policy, flags, niceness, priority, and runtime, deadline and period in nanoseconds.
ATTRIBUTES = struct.Struct("IIQiIQQQ")
#: Seconds; no kernel's default is longer.
USUAL = 3e-3


class TimeSlice:
    """Fits this thread's turns to the processor time of its batches, if it `shares` a core with other workers."""

    def __init__(self, shares: bool = False) -> None:
        self._shares, self._batches, self._used = shares, 0, 0.0

    def count(self) -> None:
        """Count a batch. After the 2nd, 4th, 8th, ..., ask for the mean time of the later half of them."""
        self._batches += 1
        if self._shares and self._batches.bit_count() == 1:
            before, self._used = self._used, time.thread_time()
            if self._batches > 1:
                ask_for((self._used - before) / (self._batches // 2))

    def close(self) -> None:
        """Return to the kernel's default."""
        if self._shares:
            ask_for(0.0)


def ask_for(seconds: float) -> None:
    """Ask for turns of this length, or for the default if that is about as long; the kernel grants 0.1 s at most.

    Only speed depends on it, so it is no error if the kernel or a container refuses.
    """
    policy = os.sched_getscheduler(0)
    if SCHED_SETATTR is not None and policy in (os.SCHED_OTHER, os.SCHED_BATCH):
        runtime = round(1e9 * seconds) if seconds > USUAL else 0
        attributes = ATTRIBUTES.pack(ATTRIBUTES.size, policy, 0, os.getpriority(os.PRIO_PROCESS, 0), 0, runtime, 0, 0)
        ctypes.CDLL(None).syscall(ctypes.c_long(SCHED_SETATTR), 0, attributes, 0)
