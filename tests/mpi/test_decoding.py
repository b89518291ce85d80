"""Kills, forks and I/O errors leave no thread and no hang if they come while threads decode gzipped chunks."""

from __future__ import annotations

from pathlib import Path

import h5py
import numpy as np
import pytest

from tests.mpi.launch import launch

SCRIPT = Path(__file__).parent / "scripts" / "decoding.py"


@pytest.fixture
def run(tmp_path):
    with h5py.File(tmp_path / "a.h5", "w") as file:
        images = np.random.default_rng(0).integers(16, size=(64, 40_000), dtype=np.uint8)
        file.create_dataset("features", data=images, chunks=(1, 40_000), compression=1)
        file["labels"] = np.arange(64)
    return lambda event: launch(2, [SCRIPT, (tmp_path / "a.h5").resolve(), event])


def test_a_child_that_is_forked_meanwhile_can_decode_too(run):
    result = run("fork")
    assert result.code == 0, result
    assert sorted(result.stdout.splitlines()) == ["events ['fork', 0], threads 0", "events [], threads 0"], result


def test_a_read_is_repeated_after_an_io_error(run):
    result = run("io_error")
    assert result.code == 0, result
    assert "events ['io_error'], threads 0" in result.stdout, result
    assert "a.h5: Bad file descriptor: trying again" in result.stderr, result


def test_a_lasting_io_error_ends_the_job(run):
    result = run("lasting_io_error")
    assert result.code == 1, result
    assert "Bad file descriptor: check the disk or the file server" in result.stderr, result


def test_a_preempted_rank_ends_its_threads(run):
    result = run("SIGTERM")
    assert result.code == 85, result
    assert "events ['SIGTERM'], threads 0" in result.stdout, result


def test_a_killed_rank_ends_the_job(run):
    result = run("SIGKILL")
    assert result.code not in (0, 1), result
    assert "events ['SIGKILL']" not in result.stdout, result
