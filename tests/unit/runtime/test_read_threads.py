"""How many threads decode the files of a rank."""

from __future__ import annotations

import math
import os

import pytest
from torch.utils.data import DataLoader

from nnlo.runtime import threads
from nnlo.runtime.threads import (
    count_quota_cores,
    count_read_threads,
    limit_threads,
    set_threads,
    share_read_threads,
)

ALL = list(range(16))


@pytest.fixture(autouse=True)
def sixteen_cores(monkeypatch):
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    monkeypatch.setattr(os, "cpu_count", lambda: 16)
    monkeypatch.setattr(threads, "allowed_cores", lambda: ALL)
    monkeypatch.setattr(threads, "count_quota_cores", lambda: math.inf)
    monkeypatch.setattr(threads, "_read_share", None)


@pytest.mark.parametrize(
    ("places", "cores_of_quota", "expected"),
    [
        ([("a", ALL)] * 3, math.inf, [5, 8, 8]),
        ([("a", ALL[:4]), ("a", ALL[4:6]), ("b", ALL)], math.inf, [4, 2, 16]),
        ([("a", ALL[:1])] * 3, math.inf, [1, 1, 1]),
        ([("a", ALL)] * 3, 6, [2, 3, 3]),
        ([("a", ALL)] * 3, 0.5, [1, 1, 1]),
    ],
)
def test_ranks_divide_the_cores_that_they_share(monkeypatch, places, cores_of_quota, expected):
    monkeypatch.setattr(threads, "count_quota_cores", lambda: cores_of_quota)
    assert [share_read_threads(rank, places, [0]) for rank in range(3)] == expected


def test_the_number_follows_the_ranks_and_any_limit_but_not_openmp(monkeypatch):
    assert count_read_threads() == 16
    monkeypatch.setenv("OMPI_COMM_WORLD_LOCAL_SIZE", "8")
    assert count_read_threads() == 2
    set_threads(1, [("a", ALL)] * 4, ())
    with limit_threads(read=3):
        assert count_read_threads() == 3
    assert count_read_threads() == 4


def test_the_workers_of_a_loader_divide_the_cores():
    # Only forked workers inherit the sixteen cores, and from Python 3.14 on, fork is not the default.
    loader = DataLoader(
        [0, 1], num_workers=2, collate_fn=lambda _: count_read_threads(), multiprocessing_context="fork"
    )
    assert list(loader) == [8, 8]


@pytest.mark.parametrize(
    ("groups", "files", "expected"),
    [
        ("0::/job/step", {"job/step/cpu.max": "max 100000", "job/cpu.max": "250000 100000"}, 2.5),
        ("0::/", {"cpu.max": "max 100000"}, math.inf),
        ("3:cpu,cpuacct:/pod", {"cpu,cpuacct/cpu.cfs_quota_us": "400", "cpu,cpuacct/cpu.cfs_period_us": "100"}, 4),
        ("3:cpuacct,cpu:/a", {"cpu,cpuacct/a/cpu.cfs_quota_us": "300", "cpu,cpuacct/a/cpu.cfs_period_us": "100"}, 3),
        ("3:cpu,cpuacct:/", {"cpuacct,cpu/cpu.cfs_quota_us": "300", "cpuacct,cpu/cpu.cfs_period_us": "100"}, 3),
        ("3:cpuacct,cpu:/", {"cpu/cpu.cfs_quota_us": "300", "cpu/cpu.cfs_period_us": "100"}, 3),
        ("4:cpuset:/a\n3:cpu:/", {"cpu/a/cpu.cfs_quota_us": "300", "cpu/a/cpu.cfs_period_us": "100"}, math.inf),
        ("3:cpu:/", {"cpu/cpu.cfs_quota_us": "-1", "cpu/cpu.cfs_period_us": "100"}, math.inf),
    ],
)
def test_the_quota_is_read_from_the_cgroups(tmp_path, monkeypatch, groups, files, expected):
    for name, text in (files | {"own": groups}).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    monkeypatch.setattr(threads, "_CGROUPS", tmp_path)
    monkeypatch.setattr(threads, "_OWN_CGROUPS", tmp_path / "own")
    assert count_quota_cores.__wrapped__() == expected
