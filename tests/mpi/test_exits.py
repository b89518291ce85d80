"""What `sys.exit` means for a loop that is still open."""

from pathlib import Path

import pytest

from nnlo.runtime.status import read_status
from tests.mpi.launch import launch

SCRIPT = Path(__file__).parent / "scripts" / "exiting.py"
LEAVING = SCRIPT.with_name("leaving.py")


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


@pytest.mark.parametrize(
    ("kind", "place", "ranks"),
    [
        ("epochs", "end", 3),
        ("epochs", "start", 1),
        ("epochs", "validated", 1),
        ("epochs", "exhausted", 1),
        ("steps", "end", 2),
    ],
)
def test_an_exit_after_a_break_keeps_the_results(tmp_path, kind, place, ranks):
    result = launch(ranks, [str(LEAVING), kind, "break", place], cwd=tmp_path)
    assert (result.code, read_status(tmp_path / "cp")["state"]) == (3, "done"), result
    assert (tmp_path / "weights.pt").exists()
    assert list((tmp_path / "cp").glob("0*"))


@pytest.mark.parametrize(
    ("kind", "way", "place"),
    [
        ("epochs", "exit", "end"),
        ("epochs", "exit_in_except", "end"),
        ("epochs", "return_in_except", "batch"),
        ("epochs", "return_in_except", "backward"),
        ("epochs", "return_in_except", "second_pass"),
        ("steps", "exit", "end"),
        ("steps", "return_in_except", "batch"),
        ("steps", "return_in_except", "backward"),
    ],
)
def test_an_exit_within_a_loop_or_for_an_error_fails_it(tmp_path, kind, way, place):
    result = launch(1, [str(LEAVING), kind, way, place], cwd=tmp_path)
    assert (result.code, read_status(tmp_path / "cp")["state"]) == (3, "failed"), result
