"""The watchdog's last resort; tests/mpi/test_stalls.py has work that really hangs."""

import faulthandler
import os

from nnlo.runtime.watchdog import Watchdog


def test_the_limit_of_a_batch_holds_from_the_first_one_even_if_it_keeps_the_gil(monkeypatch):
    limits = []
    monkeypatch.setattr(os, "isatty", lambda _: False)
    monkeypatch.setattr(faulthandler, "dump_traceback_later", lambda seconds, **_: limits.append(seconds))
    watchdog = Watchdog(8.0)
    watchdog.start()
    try:
        watchdog.begin()
        assert (limits[0], limits[-1]) == (12.5, 10.0)
    finally:
        watchdog.stop()
