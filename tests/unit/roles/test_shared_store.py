"""The journal of shared centre weights: what the master reads, and what is left of a worker that dies writing."""

from __future__ import annotations

from contextlib import nullcontext

import pytest
import torch

from nnlo.comm.messages import Header, Kind
from nnlo.roles.shared_store import JOURNAL_CAPACITY, LOCK_HOLDER, SAMPLES, VERSION, SharedStoreMemory

SUMS = 2


@pytest.fixture
def ranks() -> list[SharedStoreMemory]:
    """The master and two workers, who share the memory."""
    memory = torch.zeros(1 << 18, dtype=torch.uint8)
    found = [SharedStoreMemory(memory, SUMS, 0, nullcontext(), peer) for peer in range(3)]
    found[0].set_counters(5, 100, 10)
    found[0].set_control(0, False, False, 2, (1 << 40, 1 << 40, 1 << 40))
    return found


def note(centre: SharedStoreMemory, samples: int, applied: bool = True) -> None:
    with centre:
        centre.append_journal(centre._peer, Header(Kind.UPDATE, samples=samples, count=1), [0.5, 1.0], applied)


def test_the_master_reads_each_update_once(ranks: list[SharedStoreMemory]) -> None:
    master, first, second = ranks
    note(first, 8)
    note(second, 4, applied=False)
    note(first, 8)
    read = list(master.read_journal())
    assert [(one.peer, one.version, one.header.samples, one.sums) for one in read] == [
        (1, 5, 8, [0.5, 1.0]), (2, 6, 4, [0.5, 1.0]), (1, 6, 8, [0.5, 1.0]),
    ]  # fmt: skip
    assert (master.read_field(VERSION), master.read_field(SAMPLES)) == (7, 120)
    assert list(master.read_journal()) == []


def test_it_is_closed_at_a_sync_point_and_while_the_journal_is_full(ranks: list[SharedStoreMemory]) -> None:
    master, worker, _ = ranks
    master.set_control(0, False, False, 2, (1 << 40, 116, 1 << 40))
    note(worker, 8)
    assert not worker.is_closed
    note(worker, 8)
    assert worker.is_closed
    master.set_control(0, False, False, 2, (1 << 40, 1 << 40, 1 << 40))
    for _ in range(JOURNAL_CAPACITY - 2):
        assert not worker.is_closed
        note(worker, 1)
    assert worker.is_closed
    assert len(list(master.read_journal())) == JOURNAL_CAPACITY and not worker.is_closed


@pytest.mark.parametrize("read_before", [False, True])
def test_an_update_journaled_in_full_counts_though_its_worker_has_died(
    ranks: list[SharedStoreMemory], read_before: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    master, dead, alive = ranks
    monkeypatch.setattr(dead, "_set_counters", lambda after, written: None)
    dead.__enter__()
    dead.append_journal(1, Header(Kind.UPDATE, samples=8, count=1), [0.5, 1.0], True)
    read = list(master.read_journal()) if read_before else []
    note(alive, 4)
    assert [one.peer for one in [*read, *master.read_journal()]] == [1, 2]
    assert (master.read_field(VERSION), master.read_field(SAMPLES), master.read_field(LOCK_HOLDER)) == (7, 112, 0)


def test_an_update_journaled_in_part_does_not(ranks: list[SharedStoreMemory], monkeypatch: pytest.MonkeyPatch) -> None:
    master, dead, alive = ranks
    monkeypatch.setattr(dead, "_set_counters", lambda after, written: None)
    dead.__enter__()
    dead.append_journal(1, Header(Kind.UPDATE, samples=8, count=1), [0.5, 1.0], True)
    dead._journal[: dead._entry_format.size][-8:] = bytes(8)
    assert list(master.read_journal()) == []
    note(alive, 4)
    assert [one.peer for one in master.read_journal()] == [2]
    assert (master.read_field(VERSION), master.read_field(SAMPLES)) == (6, 104)
