"""Handlers that Python's `signal` does not know outlast the catching of a preemption."""

from __future__ import annotations

import subprocess
import sys

PROGRAM = """
import faulthandler, signal
from nnlo.runtime.held_signal import hold_sigusr1
from nnlo.training.signals import SignalCatcher

faulthandler.register(signal.SIGUSR1)
for _ in range(2):
    with hold_sigusr1(), SignalCatcher():
        pass
signal.raise_signal(signal.SIGUSR1)
"""


def test_faulthandler_prints_the_stack_afterwards() -> None:
    result = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, timeout=100)
    assert result.returncode == 0, result.stderr
    assert "most recent call first" in result.stderr
