"""Two jobs with one folder of checkpoints."""

from __future__ import annotations

import logging
from pathlib import Path

import pytest

from nnlo.logs import LOG
from nnlo.training.checkpoint.lock import lock_folder


def test_the_second_job_in_a_folder_is_warned(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(LOG, "propagate", True)
    with caplog.at_level(logging.WARNING), lock_folder(tmp_path), lock_folder(tmp_path / "missing"), lock_folder(None):
        assert not caplog.records
        with lock_folder(tmp_path):
            told = {record.getMessage() for record in caplog.records}  # pytest may catch a record twice
    assert told == {f"--checkpoint {tmp_path}: another job is writing there too: end one of them"}
    caplog.clear()
    with caplog.at_level(logging.WARNING), lock_folder(tmp_path):
        assert not caplog.records, "the lock has outlived the first job"
