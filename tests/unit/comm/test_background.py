"""The priority of background threads."""

import os
from concurrent.futures import ThreadPoolExecutor

import pytest

from nnlo.comm.background import BackgroundExecutor


def niceness():
    return os.getpriority(os.PRIO_PROCESS, 0)


@pytest.mark.parametrize("increment", [0, 5, 15])
def test_validation_yields_to_training_at_any_niceness(increment):
    def train():
        own = os.nice(increment)
        aside = BackgroundExecutor()
        found = [aside.submit(niceness, name).result() for name in ("validation", "reading")]
        aside.close()
        assert found == [min(own + 10, 19), own]
        assert niceness() == own

    with ThreadPoolExecutor(1) as thread:
        thread.submit(train).result()


def test_validation_runs_where_priorities_cannot_be_changed(monkeypatch):
    def refuse(increment):
        raise PermissionError

    monkeypatch.setattr(os, "nice", refuse)
    aside = BackgroundExecutor()
    assert aside.submit(niceness, "validation").result() == niceness()
    aside.close()
