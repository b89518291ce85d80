"""The journal of shared centre weights: what the master reads, and what is left of a worker that dies writing."""

from __future__ import annotations

from contextlib import nullcontext

import pytest
import torch

from nnlo.comm.messages import Header, Kind
from nnlo.roles.shared_store import CLOCK, HOLDER, ROOM, VERSION, SharedParameterStore

SUMS = 2


@pytest.fixture
def ranks() -> list[SharedParameterStore]:
    """The master and two workers, who share the memory."""
    memory = torch.zeros(1 << 18, dtype=torch.uint8)
    found = [SharedParameterStore(memory, SUMS, 0, nullcontext(), peer) for peer in range(3)]
    found[0].count_from(5, 100, 10)
    found[0].rule(False, False, 2, (1 << 40, 1 << 40, 1 << 40))
    return found


def note(centre: SharedParameterStore, samples: int, applied: bool = True) -> None:
    with centre:
        centre.note(Header(Kind.UPDATE, samples=samples, count=1), [0.5, 1.0], applied)


def test_the_master_reads_each_update_once(ranks: list[SharedParameterStore]) -> None:
    master, first, second = ranks
    note(first, 8)
    note(second, 4, applied=False)
    note(first, 8)
    read = list(master.read())
    assert [(one.peer, one.version, one.header.samples, one.sums) for one in read] == [
        (1, 5, 8, [0.5, 1.0]), (2, 6, 4, [0.5, 1.0]), (1, 6, 8, [0.5, 1.0]),
    ]  # fmt: skip
    assert (master.word(VERSION), master.word(CLOCK)) == (7, 120)
    assert list(master.read()) == []


def test_it_is_closed_at_a_point_and_while_the_journal_is_full(ranks: list[SharedParameterStore]) -> None:
    master, worker, _ = ranks
    master.rule(False, False, 2, (1 << 40, 116, 1 << 40))
    note(worker, 8)
    assert not worker.closed
    note(worker, 8)
    assert worker.closed
    master.rule(False, False, 2, (1 << 40, 1 << 40, 1 << 40))
    for _ in range(ROOM - 2):
        assert not worker.closed
        note(worker, 1)
    assert worker.closed
    assert len(list(master.read())) == ROOM and not worker.closed


@pytest.mark.parametrize("read_before", [False, True])
def test_an_update_noted_in_full_counts_though_its_worker_has_died(
    ranks: list[SharedParameterStore], read_before: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    master, dead, alive = ranks
    monkeypatch.setattr(dead, "_set", lambda after, written: None)
    dead.__enter__()
    dead.note(Header(Kind.UPDATE, samples=8, count=1), [0.5, 1.0], True)
    read = list(master.read()) if read_before else []
    note(alive, 4)
    assert [one.peer for one in [*read, *master.read()]] == [1, 2]
    assert (master.word(VERSION), master.word(CLOCK), master.word(HOLDER)) == (7, 112, 0)


def test_an_update_noted_in_part_does_not(ranks: list[SharedParameterStore], monkeypatch: pytest.MonkeyPatch) -> None:
    master, dead, alive = ranks
    monkeypatch.setattr(dead, "_set", lambda after, written: None)
    dead.__enter__()
    dead.note(Header(Kind.UPDATE, samples=8, count=1), [0.5, 1.0], True)
    dead._journal[: dead._checked.size][-8:] = bytes(8)
    assert list(master.read()) == []
    note(alive, 4)
    assert [one.peer for one in master.read()] == [2]
    assert (master.word(VERSION), master.word(CLOCK)) == (6, 104)
