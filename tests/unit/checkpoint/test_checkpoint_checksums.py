"""Long files of a checkpoint are hashed once, and not on the thread that writes or reads them."""

import hashlib
import threading
from collections import Counter

import pytest

from nnlo.checkpoint.store import CheckpointDraft, find_latest_checkpoint
from nnlo.errors import DataError, StorageError

DATA = bytes(range(256)) * 20_000
SHA256 = hashlib.sha256


@pytest.fixture
def hashed(monkeypatch):
    """The bytes that were hashed in pieces, by whether that was on this thread."""
    counts = Counter()
    own = threading.get_ident()

    class Counting:
        def __init__(self, *data):
            self.digest = SHA256(*data)
            self.hexdigest = self.digest.hexdigest

        def update(self, data):
            counts[threading.get_ident() == own] += len(data)
            self.digest.update(data)

    monkeypatch.setattr(hashlib, "sha256", Counting)
    return counts


def write(folder, before_close=lambda path: None):
    draft = CheckpointDraft(folder)
    draft.open_file("long")
    draft.write(DATA)
    before_close(draft.folder / "long")
    draft.close_file()
    return draft.finish({}, "000001")


def damage(path):
    with open(path, "r+b") as file:
        file.seek(len(DATA) // 2)
        file.write(b"damaged")


def test_another_thread_hashes_once_for_writing_and_once_for_reading(tmp_path, hashed):
    write(tmp_path)
    saved = find_latest_checkpoint(tmp_path)
    assert saved.read_bytes("long") == saved.read_bytes("long") == DATA
    assert saved.manifest["files"] == {"long": {"bytes": len(DATA), "sha256": SHA256(DATA).hexdigest()}}
    assert hashed[False] == 2 * len(DATA)
    assert hashed[True] < 1000  # the manifest


def test_what_the_disk_has_lost_before_the_hashing_gives_no_checkpoint(tmp_path):
    with pytest.raises(StorageError, match="has lost a part"):
        write(tmp_path, damage)
    assert not list(tmp_path.iterdir())


def test_damage_after_the_verification_is_noticed(tmp_path):
    folder = write(tmp_path)
    saved = find_latest_checkpoint(tmp_path)
    damage(folder / "long")
    with pytest.raises(DataError, match="damaged"):
        saved.read_bytes("long")
