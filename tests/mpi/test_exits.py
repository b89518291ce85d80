"""What `sys.exit` means for a loop that is still open."""

from pathlib import Path

import pytest

from nnlo.runtime.status import read_status
from tests.mpi.launch import launch

SCRIPT = Path(__file__).parent / "scripts" / "exiting.py"


@pytest.mark.parametrize(
    ("way", "ranks", "code"),
    [("code", 1, 3), ("code", 2, 3), ("returned", 2, 3), ("with", 2, 3), ("text", 1, 1), ("epoch_left", 1, 3)],
)
def test_an_exit_with_a_code_fails_an_open_loop(tmp_path, way, ranks, code):
    result = launch(ranks, [str(SCRIPT), way], cwd=tmp_path)
    status = read_status(tmp_path / "cp")
    assert (result.code, status["state"], status["exit_code"]) == (code, "failed", code), result


@pytest.mark.parametrize(
    ("way", "code"),
    [
        ("zero", 0),
        ("caught", 0),
        ("thread", 0),
        ("finished", 3),
        ("after_pass", 3),
        ("caught_later", 0),
        ("no_loader", 3),
    ],
)
def test_other_exits_leave_the_training_done(tmp_path, way, code):
    result = launch(1, [str(SCRIPT), way], cwd=tmp_path)
    assert (result.code, read_status(tmp_path / "cp")["state"]) == (code, "done"), result
