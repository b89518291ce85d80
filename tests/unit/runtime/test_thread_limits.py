"""torch's threads under a cgroup's quota, and in a slot of HTCondor."""

from __future__ import annotations

import pytest
import torch

from nnlo.runtime import threads
from nnlo.runtime.scoped import keep_torch_threads
from nnlo.runtime.threads import count_quota_cores, limit_threads, set_threads, set_threads_alone

CORES = list(range(16))
SLOT = {"_CONDOR_SLOT": "slot1_1", "OMP_NUM_THREADS": "8", "OMP_THREAD_LIMIT": "8"}


@pytest.fixture
def prepare(tmp_path, monkeypatch):
    """A function that gives the process a quota and variables, and the threads with which torch would then start."""

    def prepare(quota: str, variables: dict[str, str]) -> None:
        (tmp_path / "own").write_text("0::/\n")
        (tmp_path / "cpu.max").write_text(f"{quota} 100\n")
        for name in (*SLOT, "_CONDOR_SCRATCH_DIR", "MKL_NUM_THREADS"):
            monkeypatch.delenv(name, raising=False)
        for name, value in variables.items():
            monkeypatch.setenv(name, value)
        torch.set_num_threads(int(variables.get("MKL_NUM_THREADS") or variables.get("OMP_NUM_THREADS") or len(CORES)))

    monkeypatch.setattr(threads, "_CGROUPS", tmp_path)
    monkeypatch.setattr(threads, "_OWN_CGROUPS", tmp_path / "own")
    monkeypatch.setattr(threads, "_CPUS", tmp_path)
    monkeypatch.setattr(threads, "_read_share", None)
    monkeypatch.setattr(threads, "count_quota_cores", count_quota_cores.__wrapped__)
    with keep_torch_threads():
        yield prepare


def count_threads(hosts: str, masters: tuple[int, ...] = ()) -> list[int]:
    """The threads of each rank, where each letter of `hosts` is the host of a rank."""
    places = [(host, CORES) for host in hosts]
    counts = []
    for rank in range(len(places)):
        with keep_torch_threads():
            counts.append(set_threads(rank, places, masters))
    return counts


@pytest.mark.parametrize(
    ("quota", "variables", "hosts", "masters", "expected"),
    [
        ("400", {}, "aa", (), [2, 2]),
        ("300", {}, "aa", (), [1, 1]),
        ("50", {}, "aa", (), [1, 1]),
        ("400", {}, "aaab", (0,), [1, 2, 2, 4]),
        ("6400", {}, "aa", (), [8, 8]),
        ("max", {}, "aa", (), [8, 8]),
        ("400", {"OMP_NUM_THREADS": "6"}, "aa", (), [6, 6]),
    ],
)
def test_ranks_divide_a_quota_unless_the_user_has_chosen(prepare, quota, variables, hosts, masters, expected):
    prepare(quota, variables)
    assert count_threads(hosts, masters) == expected


@pytest.mark.parametrize(
    ("variables", "hosts", "masters", "expected"),
    [
        (SLOT, "aaa", (), [2, 2, 2]),
        (SLOT, "aaa", (0,), [1, 4, 4]),
        (SLOT, "ab", (), [8, 8]),
        (SLOT | {"OMP_NUM_THREADS": "3"}, "aa", (0,), [3, 3]),
        (SLOT | {"OMP_NUM_THREADS": "6"}, "aa", (), [4, 4]),
        (SLOT | {"OMP_NUM_THREADS": ""}, "aa", (), [4, 4]),
        (SLOT | {"OMP_THREAD_LIMIT": ""}, "aa", (), [4, 4]),
        ({"OMP_NUM_THREADS": "8", "OMP_THREAD_LIMIT": "8"}, "aaa", (), [8, 8, 8]),
    ],
)
def test_ranks_divide_a_slot_that_they_would_exceed(prepare, variables, hosts, masters, expected):
    prepare("max", variables)
    assert count_threads(hosts, masters) == expected


@pytest.mark.parametrize(
    ("quota", "variables", "expected"), [("250", {}, 2), ("max", {}, 16), ("250", {"OMP_NUM_THREADS": "6"}, 6)]
)
def test_a_single_process_obeys_its_quota(prepare, quota, variables, expected):
    prepare(quota, variables)
    set_threads_alone()
    assert torch.get_num_threads() == expected


@pytest.mark.parametrize("limit", ["8", ""], ids=["with OMP_THREAD_LIMIT", "without"])
@pytest.mark.parametrize(
    ("chosen", "hosts", "masters", "expected"),
    [
        ("1", "aa", (), [1, 1]),
        ("4", "aa", (), [4, 4]),
        ("3", "aaa", (0,), [1, 3, 3]),
        ("6", "aa", (), [4, 4]),
        ("2", "a", (), [2]),
    ],
)
def test_a_chosen_number_holds_though_mkl_is_given_the_whole_slot(prepare, limit, chosen, hosts, masters, expected):
    prepare("max", SLOT | {"MKL_NUM_THREADS": "8", "OMP_THREAD_LIMIT": limit, "OMP_NUM_THREADS": chosen})
    assert count_threads(hosts, masters) == expected


@pytest.mark.parametrize(("slot", "expected"), [(SLOT, 2), ({}, 8)], ids=["in a slot", "elsewhere"])
def test_a_single_process_follows_mkl_only_outside_a_slot(prepare, slot, expected):
    prepare("max", slot | {"MKL_NUM_THREADS": "8", "OMP_NUM_THREADS": "2"})
    set_threads_alone()
    assert torch.get_num_threads() == expected


def test_a_block_of_a_search_leaves_the_other_blocks_their_part_of_the_slot(prepare):
    prepare("max", SLOT)
    with limit_threads(torch=2):
        assert count_threads("aa") == [2, 2]
    assert count_threads("aa") == [4, 4]
