"""How a script's exit ends a loop that is still open. `bodies_exits.py` tests what the next job makes of it."""

import json
from pathlib import Path

import pytest

from nnlo.runtime.status import describe_ending, read_status
from tests.mpi.launch import available, launch

SCRIPT = Path(__file__).parent / "scripts" / "exiting.py"
ALONE = SCRIPT.with_name("exiting_alone.py")
GIVING_UP = SCRIPT.with_name("giving_up.py")
FROM_MAIN = SCRIPT.with_name("exiting_from_main.py")
#: The epoch of the last checkpoint, if it keeps the position after the fourth step, and if it ends the second epoch.
WITHIN_PASS = pytest.approx(4 / 3)
AFTER_EPOCH = 2


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("kind", "way", "ranks", "code", "state", "epoch"),
    [
        ("epochs", "code", 3, 3, "failed", WITHIN_PASS),
        ("range", "except", 3, 3, "failed", WITHIN_PASS),
        ("epochs", "text", 1, 1, "failed", WITHIN_PASS),
        ("epochs", "argparse", 1, 2, "failed", WITHIN_PASS),
        ("epochs", "unittest", 1, 1, "failed", WITHIN_PASS),
        ("epochs", "builtin", 1, 85, "preempted", WITHIN_PASS),
        ("epochs", "raise", 3, 3, "stopped", WITHIN_PASS),
        ("epochs", "thread", 1, 0, "done", AFTER_EPOCH),
        ("epochs", "caught", 1, 0, "done", AFTER_EPOCH),
    ],
)
def test_an_exit_keeps_its_code_and_saves_its_position(tmp_path, kind, way, ranks, code, state, epoch):
    result = launch(ranks, [str(SCRIPT), kind, way], cwd=tmp_path)
    assert (result.code, read_status(tmp_path / "cp")["state"]) == (code, state), result
    assert bool(list((tmp_path / "out").glob("*weights*"))) == (state in ("done", "stopped"))
    assert (tmp_path / "weights.pt").exists()
    [history] = (tmp_path / "out").glob("*history.json")
    assert len(json.loads(history.read_text())["epochs"]) == 2
    manifest = max((tmp_path / "cp").glob("0*/manifest.json"))
    assert json.loads(json.loads(manifest.read_text())["content"])["epoch"] == epoch


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("kind", "way", "ranks", "state", "code"),
    [
        ("epochs", "raise", 1, "stopped", None),
        ("range", "raise", 1, "stopped", None),
        ("epochs", "raise alone", 3, "stopped", None),
        ("range", "raise at the end", 1, "done", None),  # whose length nnlo does not know
        ("epochs", "raise at the end", 1, "done", 0),
        ("epochs", "zero", 1, "done", 0),
    ],
)
def test_a_loop_that_may_have_been_left_records_no_code_that_nnlo_has_not_seen(tmp_path, kind, way, ranks, state, code):
    result = launch(ranks, [str(SCRIPT), kind, way], cwd=tmp_path)
    status = read_status(tmp_path / "cp")
    assert (status["state"], status["exit_code"]) == (state, code), result
    [history] = (tmp_path / "out").glob("*history.json")
    assert json.loads(history.read_text())["outcome"] == state
    assert list((tmp_path / "out").glob("*_weights.pt"))


@pytest.mark.sampled(1)
@pytest.mark.parametrize("way", ["alone", "first"])
def test_the_others_follow_a_worker_that_exits_alone(tmp_path, way):
    result = launch(3, [str(SCRIPT), "epochs", way], cwd=tmp_path)
    status = read_status(tmp_path / "cp")
    assert (result.code, status["state"], status["exit_code"]) == (3, "failed", 3), result


def test_a_job_keeps_the_code_of_a_worker_that_exits_alone_within_its_backward_pass(tmp_path):
    result = launch(3, [str(SCRIPT), "epochs", "backward"], cwd=tmp_path)
    status = read_status(tmp_path / "cp")
    assert (result.code, status["state"], status["exit_code"]) == (3, "failed", 3), result


@pytest.mark.sweep
@pytest.mark.slow
@pytest.mark.parametrize("mpi", available())
@pytest.mark.parametrize(("way", "rank"), [("within", 1), ("epoch", 1)])
def test_a_worker_that_exits_alone_ends_the_barrier_of_the_others(tmp_path, mpi, way, rank):
    result = launch(3, [str(ALONE), way, str(rank), "8"], mpi=mpi, cwd=tmp_path)
    assert (result.code, read_status(tmp_path / "cp")["state"]) == (3, "failed"), result
    assert result.stderr.count(f"rank {rank} exits with code 3, and waits for up to 4 s") == 1, result
    assert result.stderr.count(f"rank {rank} exits with code 3, and ends the job") == 1, result


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("block", "place", "mode"),
    [
        ("with", "epoch", "allreduce"),
        ("with", "end", "allreduce"),
        ("with", "step", "downpour"),
        ("open", "prepared", "allreduce"),
        ("open", "step", "allreduce"),
        ("open", "epoch", "allreduce"),
        ("held", "epoch", "allreduce"),
        ("range", "epoch", "allreduce"),
    ],
)
def test_an_exit_ends_the_job_if_the_others_never_come_back_to_nnlo(tmp_path, block, place, mode):
    result = launch(3, [str(GIVING_UP), block, place, mode, "1", "barrier"], cwd=tmp_path)
    assert result.code == 1, result
    assert "the data are bad" in result.stderr, result
    assert result.stderr.count("and ends the job") == 1, result


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("block", "place", "mode", "rank", "others"),
    [
        ("with", "init", "allreduce", 0, "train"),
        ("with", "init", "downpour", 0, "train"),
        ("with", "prepared", "allreduce", 1, "collective"),
        ("with", "init", "allreduce", 1, "barrier"),
        ("open", "init", "downpour", 0, "barrier"),
    ],
)
def test_an_exit_before_the_training_keeps_its_message_and_needs_no_timeout(tmp_path, block, place, mode, rank, others):
    result = launch(3, [str(GIVING_UP), block, place, mode, str(rank), others], cwd=tmp_path)
    assert result.code == 1, result
    assert "the data are bad" in result.stderr, result
    assert "and ends the job" not in result.stderr, result


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("way", "limit", "code"),
    [
        ("staggered", 60, 3),
        ("staggered", 0, 3),
        ("together", 2, 3),
        ("break", 2, 3),
        ("pending", 2, 3),
        ("top", 2, 3),
        ("done", 2, 3),
        ("caught", 2, 0),
    ],
)
def test_an_exit_lets_a_long_save_finish(tmp_path, way, limit, code):
    result = launch(2, [str(ALONE), way, "1", str(limit)], cwd=tmp_path)
    assert (result.code, (tmp_path / "weights.pt").exists()) == (code, True), result
    assert "ends the job" not in result.stderr


@pytest.mark.sweep
@pytest.mark.slow
@pytest.mark.parametrize(
    ("loop", "place", "way"),
    [
        ("epochs", "pass", "except"),
        ("steps", "step", "except"),
        ("epochs", "batch", "return"),
        ("steps", "batch", "return"),
        ("held", "step", "return"),
        ("epochs", "last step", "return"),
    ],
)
def test_a_worker_that_fails_alone_in_main_ends_the_job(tmp_path, loop, place, way):
    result = launch(3, [str(FROM_MAIN), loop, place, way], cwd=tmp_path)
    assert result.code == 1, result
    assert result.stderr.count("and ends the job") == 1, result
    assert "rank 1 exits with code 1" in result.stderr, result


@pytest.mark.sweep
@pytest.mark.slow
@pytest.mark.parametrize(
    ("loop", "place", "way"),
    [
        ("epochs", "step", "budget"),
        ("range", "step", "budget"),
        ("sampled", "step", "budget"),
        ("epochs", "nowhere", "preview"),
    ],
)
def test_workers_that_leave_main_together_get_no_limit(tmp_path, loop, place, way):
    result = launch(3, [str(FROM_MAIN), loop, place, way], cwd=tmp_path)
    assert (result.code, (tmp_path / "weights.pt").exists()) == (3, True), result
    assert "ends the job" not in result.stderr


@pytest.mark.slow
def test_an_exit_in_a_loop_fails_only_its_trial(tmp_path):
    result = launch(3, [str(SCRIPT.with_name("exiting_trial.py"))], cwd=tmp_path)
    assert result.code == 0, result


def test_a_status_has_a_number_as_its_exit_code():
    assert json.dumps(describe_ending(SystemExit(True))["exit_code"]) == "1"
