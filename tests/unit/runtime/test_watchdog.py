"""The watchdog's last resort; tests/mpi/test_stalls.py has work that really hangs."""

from nnlo.runtime.watchdog import Watchdog


def test_the_limit_of_a_batch_holds_from_the_first_one_even_if_it_keeps_the_gil(monkeypatch):
    limits = []
    monkeypatch.setattr("nnlo.runtime.watchdog.set_alarm", limits.append)
    watchdog = Watchdog(8.0)
    watchdog.start()
    try:
        watchdog.begin()
        assert (limits[0], limits[-1]) == (12.5, 10.0)
    finally:
        watchdog.stop()
