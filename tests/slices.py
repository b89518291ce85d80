"""What the kernel says about the length of a thread's turns on a core."""

from __future__ import annotations

import platform
import re
from pathlib import Path

import pytest


def own_slice() -> float:
    """That of this thread, in seconds; skips the test if the kernel has none to choose, or does not tell."""
    told = Path("/proc/thread-self/sched")
    found = re.search(r"se\.slice\s*:\s*(\d+)", told.read_text()) if told.exists() else None
    if found is None or tuple(map(int, re.findall(r"\d+", platform.release())[:2])) < (6, 12):
        pytest.skip("needs Linux 6.12 or later, with se.slice in /proc")
    return int(found[1]) / 1e9
