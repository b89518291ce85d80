"""A custom loop over real MPI."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.mpi.launch import available, launch

SCRIPT = Path(__file__).parent / "scripts" / "failing_loop.py"


def run_script(folder, mode, worker, event, ranks=2, **keywords):
    return launch(ranks, [str(SCRIPT), str(folder), mode, str(worker), event], **keywords)


def read_result(folder):
    return json.loads((folder / "result.json").read_text())


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("event", "text"),
    [
        ("raise", "a fault of the script"),
        ("mean", "on all workers, not only if run.is_main, nor under a condition on values that differ"),
        ("other layer", "'3' of Sequential (7 sums) where worker 1 runs the synchronised BatchNorm layer '4' of"),
        ("last layer", "layer '4' of Sequential (7 sums) where worker 1 calls run.backward(): run the same layers"),
        ("no loss after a layer", "differentiates the synchronised BatchNorm layer '4' of Sequential"),
        ("shape", "the model differs from the model of rank 0"),
        ("break", "where worker 1 has left its loop"),
        ("diverge", "workers 0 and 1 have different weights, first in '0.bias'"),
    ],
)
def test_a_fault_of_one_worker_ends_the_job(tmp_path, event, text):
    result = run_script(tmp_path, "allreduce", 1, event)
    assert result.code != 0 and text in result.stderr, result


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("mode", "ranks"), [("allreduce", 2), ("downpour", 3)])
def test_the_end_of_one_script_ends_the_training(tmp_path, mode, ranks):
    result = run_script(tmp_path, mode, 1, "exit", ranks)
    assert result.code == 0 and "worker 1 has left its loop" in result.stderr, result
    assert len(read_result(tmp_path)["epochs"]) == 1


def test_a_stopped_or_killed_job_resumes_to_the_same_bits(tmp_path):
    assert run_script(tmp_path / "whole", "allreduce", 0, "nothing").code == 0
    stopped = run_script(tmp_path, "allreduce", 1, "SIGTERM")
    assert stopped.code == 85, stopped
    assert run_script(tmp_path, "allreduce", 1, "late").code != 0
    resumed = run_script(tmp_path, "allreduce", 0, "nothing")
    assert resumed.code == 0, resumed
    assert read_result(tmp_path)["weights"] == read_result(tmp_path / "whole")["weights"]


@pytest.mark.sampled(1)
@pytest.mark.skipif("openmpi" not in available(), reason="Open MPI is not installed here")
@pytest.mark.parametrize(("mode", "worker"), [("allreduce", 1), ("local", 2), ("downpour", 0)])
def test_the_others_take_over_from_a_lost_worker(tmp_path, mode, worker):
    result = run_script(tmp_path, mode, worker, "SIGKILL", 3, mpi="openmpi", flags=("--with-ft", "ulfm"))
    assert result.code == 0, result
    assert [epoch["val_workers"] for epoch in read_result(tmp_path)["epochs"]] == [1 if mode == "downpour" else 2] * 3
    assert [epoch["samples"] for epoch in read_result(tmp_path)["epochs"]] == [72, 144, 216]


@pytest.mark.sampled(1)
@pytest.mark.skipif("openmpi" not in available(), reason="Open MPI is not installed here")
@pytest.mark.parametrize(("event", "code"), [("SIGUSR1", 85), ("code", 3), ("caught", 0)])
def test_a_job_that_survives_losses_has_the_exit_code_of_its_script(tmp_path, event, code):
    result = run_script(tmp_path, "allreduce", 1, event, mpi="openmpi", flags=("--with-ft", "ulfm"))
    assert result.code == code, result


@pytest.mark.skipif("openmpi" not in available(), reason="Open MPI is not installed here")
def test_an_evaluation_that_loses_a_worker_is_named(tmp_path):
    result = run_script(tmp_path, "allreduce", 1, "evaluation", 3, mpi="openmpi", flags=("--with-ft", "ulfm"))
    assert result.code == 0 and result.stderr.count("lacks samples that a lost worker had") == 1, result


@pytest.mark.skipif("openmpi" not in available(), reason="Open MPI is not installed here")
def test_the_loss_of_rank_zero_ends_the_job(tmp_path):
    result = run_script(tmp_path, "allreduce", 0, "SIGKILL", mpi="openmpi", flags=("--with-ft", "ulfm"))
    assert "rank 0 is lost" in result.stderr and not (tmp_path / "result.json").exists(), result


@pytest.mark.sampled(1)
@pytest.mark.skipif("openmpi" not in available(), reason="Open MPI is not installed here")
@pytest.mark.parametrize("kind", ["dataset", "stream", "drawn", "dataset unequal", "dataset whole", "drawn whole"])
def test_split_batches_stay_the_same_training_without_a_lost_worker(kind):
    result = launch(
        3, [str(SCRIPT.with_name("split_loop.py")), *kind.split()], mpi="openmpi", flags=("--with-ft", "ulfm")
    )
    assert result.code == 0 and "2 workers have the weights of one process" in result.stdout, result


@pytest.mark.skipif("openmpi" not in available(), reason="Open MPI is not installed here")
def test_the_rows_of_the_workers_that_are_left_get_their_gradients():
    result = launch(3, [str(SCRIPT.with_name("lost_after_gather.py"))], mpi="openmpi", flags=("--with-ft", "ulfm"))
    assert result.code == 0 and result.stdout.split() == ["111", "111", "101", "11"], result
