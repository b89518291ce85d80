"""Sums that travel while the backward pass computes, over real MPI."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import pytest

from tests.mpi.launch import launch

RANKS = 3


def run(mpi, *arguments, **how):
    program = [sys.executable, "-m", "tests.mpi.scripts.overlap", *arguments]
    return launch(RANKS, program, mpi=mpi, cwd=Path(__file__).parents[2], timeout=120, **how)


@pytest.mark.sampled(1)
@pytest.mark.quick
@pytest.mark.parametrize(
    ("mpi", "device"), [("mpich", "cpu"), ("openmpi", "cpu"), ("mpich", "standin")], indirect=["mpi"]
)
def test_sums_end_within_one_long_operation(mpi, device):
    result = run(mpi, device, "overlap")
    assert result.code == 0, result
    trainings, steps_with_overlap = 7, 2
    assert result.stdout.count("completed") == RANKS * trainings * steps_with_overlap, result


@pytest.mark.sampled(1)
@pytest.mark.parametrize("level", ["funneled", "serialized"])
def test_a_lower_thread_level_trains_without_the_thread(level):
    result = run("mpich", "cpu", "train_without_thread", env={"MPI4PY_RC_THREAD_LEVEL": level})
    assert result.code == 0, result
    first_lines = [line for line in result.stderr.splitlines() if " parameters" in line]
    assert len(first_lines) == 2 and all("set MPI4PY_RC_THREAD_LEVEL=multiple" in line for line in first_lines), result


def test_a_stall_within_a_sum_ends_the_job():
    result = run("mpich", "cpu", "stall", "loop")
    assert result.code != 0 and "trained" not in result.stdout, result
    assert result.stderr.count(" hangs: it has read or computed one batch for 2 s") == 1, result


@pytest.mark.sampled(1)
@pytest.mark.parametrize("mpi", ["openmpi"], indirect=True)
@pytest.mark.parametrize("way", ["fit", "loop"])
def test_the_others_go_on_after_a_stall_within_a_sum(mpi, way):
    result = run(mpi, "cpu", "stall", way, flags=("--with-ft", "ulfm"))
    assert result.code == 0 and result.stdout.count("trained") == RANKS - 1, result


@pytest.mark.sweep
@pytest.mark.slow
def test_parts_leave_for_the_servers_while_the_device_computes():
    program = [sys.executable, "-m", "tests.mpi.scripts.early_on_device"]
    result = launch(3, program, mpi="mpich", cwd=Path(__file__).parents[2], timeout=120)
    assert result.code == 0, result
    found = json.loads(result.stdout.splitlines()[-1])
    assert found["is_equal"] and found["early"] and "withdrawn" not in found, result
