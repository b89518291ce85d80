"""Children that a script forks end as they would without nnlo, and leave the job alone."""

from __future__ import annotations

import json
import signal
from pathlib import Path

import pytest

from nnlo.optimize.journal import read_trial_journal
from nnlo.optimize.trial import Status
from nnlo.runtime.status import read_status
from tests.mpi.launch import launch

SCRIPT = Path(__file__).parent / "scripts" / "forking.py"


def check_job(result, folder):
    assert result.code == 0, result
    reports = [json.loads(line) for line in result.stdout.splitlines()]
    assert reports
    assert all(one == {"codes": [0, 3, 1, -signal.SIGTERM], "locks": [], "batches": 2} for one in reports), result
    assert result.stderr.count("Traceback") == len(reports), result
    if journal := read_trial_journal(folder):
        assert [trial.status for trial in journal.trials] == [Status.DONE]
    else:
        assert read_status(folder)["state"] == "done"


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("place", "ranks"),
    [
        *((place, 1) for place in ("loop", "step", "data", "build", "search", "function")),
        *((place, 1) for place in ("stream", "loop_data", "loss", "predict")),
        *((place, 2) for place in ("bare_loop", "callback", "validation", "afterwards")),
        ("search", 3),
    ],
)
def test_children_leave_the_job_alone(tmp_path, place, ranks):
    check_job(launch(ranks, [SCRIPT, tmp_path, place]), tmp_path)


@pytest.mark.sweep
@pytest.mark.sampled(1)
def test_children_do_not_finalise_mpi(tmp_path, mpi):
    check_job(launch(2, [SCRIPT, tmp_path, "loop"], mpi=mpi, forks=False), tmp_path)
