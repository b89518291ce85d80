"""Each call that follows a training works or is refused, whichever ranks are left to make it."""

import sys
from pathlib import Path

import pytest

from tests.mpi.launch import Result, available, launch

SCRIPT = str(Path(__file__).with_name("next_calls.py"))
ENDING = str(Path(__file__).parent / "scripts" / "ending.py")


def check_outcomes(result: Result, ranks: list[int]) -> None:
    """Compare what the `ranks` that are still in the script have printed with what the manual says."""
    is_complete = len(ranks) == 3
    on_all = dict.fromkeys(["draw", "predict", "evaluate"], "works")
    on_all |= {"predict late": "works", "second training": "works"} if is_complete else {"second training": "refused"}
    on_first = dict.fromkeys(["training on COMM_SELF", "predict alone", "evaluate alone"], "works")
    on_first["training alone"] = "refused"
    expected = [f"{rank}, {step}: {outcome}" for rank in ranks for step, outcome in on_all.items()]
    expected += [f"{ranks[0]}, {step}: {outcome}" for step, outcome in on_first.items()]
    assert sorted(result.stdout.splitlines()) == sorted(expected), result


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize("layout", ["master", "split"])
@pytest.mark.parametrize("kind", ["fit", "manager", "loop"])
def test_each_step_after_a_training_works_or_is_refused(kind: str, layout: str, tmp_path: Path) -> None:
    result = launch(3, [SCRIPT, kind, layout], cwd=tmp_path)
    assert result.code == 0, result
    check_outcomes(result, [1, 2] if (kind, layout) == ("loop", "master") else [0, 1, 2])


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.skipif("openmpi" not in available(), reason="only Open MPI survives the loss of a rank")
@pytest.mark.parametrize(("kind", "layout"), [("fit", "master"), ("loop", "split")])
def test_each_step_after_a_lost_worker_works_or_is_refused(kind: str, layout: str, tmp_path: Path) -> None:
    result = launch(3, [SCRIPT, kind, layout, "lose"], mpi="openmpi", flags=("--with-ft", "ulfm"), cwd=tmp_path)
    check_outcomes(result, [0, 1])


@pytest.mark.sweep
@pytest.mark.slow
@pytest.mark.parametrize(("runner", "way"), [("mpi4py", "raise"), ("mpi4py.run", "exit")])
def test_mpi4py_ends_the_ranks_that_wait_for_a_failed_rank_0(runner: str, way: str, tmp_path: Path) -> None:
    result = launch(2, [sys.executable, "-m", runner, ENDING, way], cwd=tmp_path, forks=False)
    assert result.code == 3, result


@pytest.mark.slow
@pytest.mark.skipif("openmpi" not in available(), reason="only Open MPI survives the loss of a rank")
def test_ranks_that_survive_losses_notice_a_failed_rank_0(tmp_path: Path) -> None:
    result = launch(2, [ENDING, "exit"], mpi="openmpi", flags=("--with-ft", "ulfm"), cwd=tmp_path)
    assert result.code == 3, result


@pytest.mark.sweep
@pytest.mark.slow
def test_a_rank_predicts_alone_when_rank_0_answers_no_more(tmp_path: Path) -> None:
    result = launch(2, [sys.executable, "-m", "mpi4py", ENDING, "late"], cwd=tmp_path, forks=False)
    assert (result.code, result.stdout.count("predicted")) == (0, 2), result


@pytest.mark.slow
def test_exit_handlers_predict_together_after_a_loop_on_some_ranks(tmp_path: Path) -> None:
    result = launch(3, [ENDING, "handler"], cwd=tmp_path)
    assert (result.code, result.stdout.count("predicted")) == (0, 3), result
