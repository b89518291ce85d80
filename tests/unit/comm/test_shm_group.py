"""Collectives in shared memory, between ranks in one process whose notices are read when the test says so."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from itertools import pairwise

import pytest
import torch
from torch import Tensor

from nnlo.comm.base import Waitable
from nnlo.comm.shm import group as shared_group
from nnlo.comm.shm.group import SharedGroup, slice_bounds
from nnlo.comm.shm.host import HostEndpoint
from nnlo.errors import PeerLost

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="this system has no memfd_create")


RANKS = (0, 1, 2)


@pytest.fixture
def groups() -> Iterator[list[SharedGroup]]:
    token = os.urandom(8).hex()
    hosts = [HostEndpoint(token, rank, frozenset(RANKS)) for rank in RANKS]
    made = [SharedGroup(host, RANKS, ("group",)) for host in hosts]
    for group in made:
        hear(group)
    yield made
    for host in hosts:
        host.close()


def hear(group: SharedGroup) -> None:
    """Take in all that was said to this rank."""
    for _ in range(20):
        group.host.wait(0)


def vector(group: SharedGroup, value: float) -> Tensor:
    return group.host.alloc(64 * 4).view(torch.float32).fill_(value)


def test_a_sum_is_kept_for_ranks_that_finish_a_later_collective_first(
    groups: list[SharedGroup], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Rank 1 has all that it gathers, tells so with its next sum, and has not copied rank 0's part of the first one."""
    monkeypatch.setattr(shared_group, "SHORT", 0)
    first, last = ([vector(group, value) for group in groups] for value in (1.0, 100.0))
    rows = [torch.zeros(3, 2) for _ in groups]
    sums: list[Waitable] = [group.all_reduce(memory) for group, memory in zip(groups, first, strict=True)]
    hear(groups[0])
    gathered = [group.all_gather(torch.full((2,), 7.0), every) for group, every in zip(groups, rows, strict=True)]
    hear(groups[1])
    assert gathered[1].ready and not sums[1].ready
    sums.append(groups[1].all_reduce(last[1]))
    hear(groups[2])
    sums.append(groups[2].all_reduce(last[2]))
    hear(groups[0])
    sums.append(groups[0].all_reduce(last[0]))
    for group in (*reversed(groups), *groups, *groups):
        hear(group)
    assert all(source.ready for source in (*sums, *gathered))
    assert [memory.unique().tolist() for memory in first] == [[3.0]] * 3
    assert [memory.unique().tolist() for memory in last] == [[300.0]] * 3
    assert all(every.eq(7.0).all() for every in rows)


@pytest.mark.parametrize("count", [shared_group.SHORT // 8, shared_group.SHORT // 8 + 1])
def test_a_short_vector_takes_one_round_of_messages(groups: list[SharedGroup], count: int) -> None:
    """Each of three ranks reads two other vectors of float32."""
    values = [torch.full((count,), 10.0**rank) for rank in RANKS]
    sums = [group.all_reduce(memory) for group, memory in zip(groups, values, strict=True)]
    hear(groups[0])
    assert sums[0].ready == (8 * count <= shared_group.SHORT)
    for group in (*groups, *groups):
        hear(group)
    assert all(source.ready for source in sums)
    assert [memory.unique().tolist() for memory in values] == [[111.0]] * 3


@pytest.mark.parametrize("short", [0, shared_group.SHORT])
def test_memory_is_used_again(groups: list[SharedGroup], short: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shared_group, "SHORT", short)
    made = set()
    for _ in range(20):
        pending = [group.all_reduce(torch.ones(64)) for group in groups]
        while not all(source.ready for source in pending):
            for group in groups:
                hear(group)
        made.add(tuple(group.host.segments._count for group in groups))
    assert len(made) <= 3, "no more is made once a few are there"


def test_a_loss_is_raised_only_to_those_who_wait_for_the_collective(groups: list[SharedGroup]) -> None:
    """What the others say of it may come in while the rank waits for something else."""
    source = groups[0].all_reduce(torch.ones(64))
    groups[0].host.lose(2)
    groups[1].all_reduce(torch.ones(64))
    hear(groups[0])
    with pytest.raises(PeerLost, match="rank 2"):
        _ = source.ready


@pytest.mark.parametrize("ranks", [1, 2, 3, 7])
@pytest.mark.parametrize("count", [0, 1, 15, 16, 17, 1000])
def test_slices_make_up_the_vector(count: int, ranks: int) -> None:
    found = slice_bounds(count, ranks)
    assert len(found) == ranks and found[0][0] == 0 and found[-1][1] == count
    assert all(start <= stop for start, stop in found)
    assert all(before[1] == after[0] for before, after in pairwise(found))


@pytest.mark.parametrize("samples", [(4, 0, 12), (0, 0, 2), (8, 8, 16)])
def test_a_mean_is_weighted_and_leaves_out_ranks_without_samples(
    groups: list[SharedGroup], samples: tuple[int, ...]
) -> None:
    """Weights of a quarter and so on, so that sums of whole numbers are exact."""
    torch.manual_seed(1)
    values = [torch.randint(-64, 64, (3000,)).float() for _ in RANKS]
    expected = sum(count / sum(samples) * value for count, value in zip(samples, values, strict=True))
    for value, count in zip(values, samples, strict=True):
        value[:] = value if count else torch.nan
    sources = [group.average(value, samples) for group, value in zip(groups, values, strict=True)]
    for group in (*groups, *groups, *groups):
        hear(group)
    assert all(source.ready for source in sources)
    assert all(torch.equal(value, expected) for value in values)


def test_parts_of_any_lengths_take_one_message(groups: list[SharedGroup]) -> None:
    """Rank 0 goes on and shares its next part before the others have looked at the last."""

    def share(rank, turn):
        return groups[rank].share(100 * rank + 1, lambda memory: memory.fill(10 * turn + rank))

    sources = [share(rank, 0) for rank in RANKS]
    for turn in range(4):
        for rank in RANKS:
            hear(groups[rank])
            assert sources[rank].ready
            parts = [part[: 100 * sender + 1].tolist() for sender, part in enumerate(sources[rank].parts)]
            assert parts == [[10 * turn + sender] * (100 * sender + 1) for sender in RANKS]
            sources[rank] = share(rank, turn + 1)


def test_shorter_parts_reuse_the_memory_of_a_long_one(groups: list[SharedGroup]) -> None:
    addresses = set()
    for mebibytes in (8, 8, 8, 7, 6, 5, 4, 3, 2):
        sources = [group.share(mebibytes << 20, lambda memory: None) for group in groups]
        for group in groups:
            hear(group)
        addresses.add(sources[0].parts[0].ctypes.data)
    assert len(addresses) == 2
