"""The warning of a rank that waits long for the others to start."""

from __future__ import annotations

import pytest

from nnlo.comm.mpi import world as mpi_world


def test_a_long_wait_for_others_is_explained_once(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(mpi_world, "REMINDER_DELAY", -1.0)
    for rank in range(4):
        remind = mpi_world.StartReminder(rank)
        remind()
        remind()
    said = [record.getMessage().partition(";")[0] for record in caplog.records]
    assert said == ["still waiting for other ranks to start"] * 2
