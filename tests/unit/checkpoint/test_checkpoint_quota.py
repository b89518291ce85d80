"""On a full disk, old checkpoints make room for the next, but one that is intact always stays."""

from __future__ import annotations

import errno
import hashlib
import os

import pytest

from nnlo.checkpoint import store as module
from nnlo.checkpoint.store import CheckpointStore, SavedCheckpoint
from nnlo.errors import StorageError
from tests.support.disks import count_bytes, quota

SIZE = 10_000


def save(store, appends=False):
    """Write the next checkpoint, and return its name. It is intact, and has what was written."""
    name = store.next_name()
    data = os.urandom(SIZE)
    draft = store.create_draft()
    if appends:
        draft.append("master", data, {"bytes": SIZE, "sha256": hashlib.sha256(data).hexdigest()})
    else:
        draft.open_file("master")
        draft.write(data[:100])
        draft.write(memoryview(data)[100:])
        draft.close_file()
    assert SavedCheckpoint(draft.finish({}, name)).read_bytes("master") == data
    store.prune()
    return name


def numbers(store):
    return list(map(int, store.list_names()))


@pytest.mark.parametrize("code", [errno.EDQUOT, errno.ENOSPC])
@pytest.mark.parametrize("appends", [False, True])
@pytest.mark.parametrize(("keep", "room", "kept"), [(2, 2.5, [4, 5]), (3, 3.5, [3, 4, 5]), (9, 2.5, [4, 5])])
def test_the_oldest_makes_room(keep, room, kept, appends, code, tmp_path):
    store = CheckpointStore(tmp_path, keep)
    with quota(tmp_path, room * SIZE, code):
        for _ in range(5):
            save(store, appends)
    assert numbers(store) == kept


def test_room_is_made_for_the_manifest_too(tmp_path):
    store = CheckpointStore(tmp_path)
    save(store)
    save(store)
    with quota(tmp_path, count_bytes(tmp_path) + SIZE + 10):
        save(store)
    assert numbers(store) == [2, 3]


@pytest.mark.parametrize(("best", "kept"), [(None, [3]), ("000001", [1, 3]), ("000003", [3])])
def test_the_last_and_the_best_stay_if_nothing_helps(best, kept, tmp_path):
    store = CheckpointStore(tmp_path, 3)
    for _ in range(3):
        save(store)
    if best:
        store.mark_best(best)
    with quota(tmp_path, 0), pytest.raises(StorageError, match=r"cannot write there .*quota"):
        save(store)
    assert numbers(store) == kept
    assert not list(tmp_path.glob(".unfinished*"))


@pytest.mark.parametrize(("damaged", "kept"), [(["000002"], [1]), (["000001", "000002"], [1, 2])])
def test_a_damaged_checkpoint_is_not_the_one_that_stays(damaged, kept, tmp_path):
    store = CheckpointStore(tmp_path)
    save(store)
    save(store)
    for name in damaged:
        (tmp_path / name / "master").write_bytes(bytes(SIZE))
    with quota(tmp_path, 0), pytest.raises(StorageError):
        save(store)
    assert numbers(store) == kept


def test_other_errors_delete_nothing(tmp_path):
    store = CheckpointStore(tmp_path)
    save(store)
    save(store)
    with quota(tmp_path, 0, errno.EFBIG):
        for _ in range(2):
            with pytest.raises(StorageError):
                save(store)
    assert numbers(store) == [1, 2]


def test_a_quota_that_shows_only_at_a_sync_costs_one_checkpoint(tmp_path, monkeypatch):
    def sync(path):
        if count_bytes(tmp_path) > 2.5 * SIZE:
            raise OSError(errno.EDQUOT, "Disk quota exceeded")

    monkeypatch.setattr(module, "fsync_path", sync)
    store = CheckpointStore(tmp_path)
    save(store)
    save(store)
    with pytest.raises(StorageError):
        save(store)
    assert [save(store) for _ in range(3)] == ["000003", "000004", "000005"]
    assert numbers(store) == [4, 5]


def test_a_checkpoint_is_not_committed_if_the_full_disk_has_lost_earlier_writes(tmp_path, monkeypatch):
    """As NFS reports with one write that it could not store those before."""
    store = CheckpointStore(tmp_path)
    save(store)
    save(store)
    write_all = module.write_all

    def write(descriptor, data):
        if isinstance(data, memoryview) and len(store.list_names()) == 2:
            os.ftruncate(descriptor, 0)
            raise OSError(errno.EDQUOT, "Disk quota exceeded")
        write_all(descriptor, data)

    monkeypatch.setattr(module, "write_all", write)
    with pytest.raises(StorageError, match="has lost a part of the checkpoint"):
        save(store)
    assert numbers(store) == [2]


def test_room_is_made_for_the_name_of_the_best(tmp_path, monkeypatch):
    store = CheckpointStore(tmp_path)
    save(store)
    save(store)

    def sync(path):
        if len(store.list_names()) == 2:
            raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr("nnlo.storage.io.atomic.fsync_path", sync)
    store.mark_best("000002")
    assert (numbers(store), store.best_name()) == ([2], "000002")
