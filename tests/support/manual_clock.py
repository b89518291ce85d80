"""A clock for tests of time limits, which no slow machine can exceed."""

from contextlib import contextmanager
from unittest.mock import patch


class ManualClock:
    """Stands still, unless the test advances it."""

    def __init__(self):
        self._now = 0.0

    def read(self):
        return self._now

    def advance(self, seconds):
        self._now += seconds


@contextmanager
def replace_clock(module):
    """Yield a `ManualClock` that takes the place of `running_time` in a module."""
    clock = ManualClock()
    with patch.object(module, "running_time", clock.read):
        yield clock
