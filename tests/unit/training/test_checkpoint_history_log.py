"""The history in checkpoints: each has all of it, and writes only what is new."""

import errno
import math
import os
import shutil

import numpy as np
import pytest

from nnlo import Algo
from nnlo.comm.virtual import VirtualWorld
from nnlo.training.checkpoint import store as store_module
from nnlo.training.checkpoint.contents import RECORD
from nnlo.training.checkpoint.history_log import HistoryLog
from nnlo.training.checkpoint.serialize import serialize
from nnlo.training.checkpoint.store import HISTORY, Saved, Store, newest
from tests.integration.checkpoint.test_resume import network
from tests.support.histories import history
from tests.support.jobs import Rows, labelled, train_here


class Writer:
    def __init__(self, base, keep=2):
        self.store = Store(base, keep)
        self.log = HistoryLog(RECORD, keep)

    def draft(self, content):
        draft = self.store.draft()
        record = serialize({"history": self.log.write(draft, content)})
        draft.begin(RECORD)
        draft.add(record)
        draft.end()
        return draft

    def save(self, *epochs):
        for epoch in epochs:
            path = self.draft(history(epoch, points=2)).finish({}, f"{epoch:06d}")
            self.store.clean()
        return path


def assert_whole(path):
    assert Saved(path).tree(RECORD)["history"] == history(int(path.name), points=2)


@pytest.fixture
def written(monkeypatch):
    """The sizes of all writes to checkpoints."""
    sizes = []
    write_all = store_module.write_all

    def counting(descriptor, data):
        sizes.append(len(data))
        write_all(descriptor, data)

    monkeypatch.setattr(store_module, "write_all", counting)
    return sizes


@pytest.mark.parametrize("keep", [1, 2, 99])
def test_ten_times_the_epochs_write_ten_times_the_bytes(keep, written, tmp_path):
    totals = []
    for epochs in (4, 40):
        data = Rows(*labelled(8), 8)
        options = {"checkpoint": tmp_path / str(epochs), "checkpoint_interval": 1, "keep": keep}
        written.clear()
        run = train_here(VirtualWorld(2), data, Algo("sgd"), network, epochs=epochs, val=data, **options)
        totals.append(sum(written))
    assert totals[1] < 10.3 * totals[0]
    saved = newest(tmp_path / "40").tree(RECORD)["history"]
    np.testing.assert_equal(saved["epochs"], run.history["epochs"])
    assert saved["validations"] == run.history["validations"]


def test_every_kept_checkpoint_is_whole_when_copied_alone(tmp_path):
    Writer(tmp_path / "all", keep=99).save(*range(1, 7))
    copies = [shutil.copytree(path, tmp_path / path.name) for path in list((tmp_path / "all").iterdir())]
    shutil.rmtree(tmp_path / "all")
    assert len(copies) == 6
    for path in copies:
        assert_whole(path)


def test_damage_to_the_last_history_spares_the_one_before(tmp_path):
    last = Writer(tmp_path).save(*range(1, 7))
    with open(last / HISTORY, "r+b") as file:
        file.write(b"damage")
    assert newest(tmp_path).folder.name == "000005"
    assert_whole(tmp_path / "000005")


@pytest.mark.parametrize("keep", [1, 2])
def test_a_write_that_is_torn_harms_neither_earlier_nor_later_checkpoints(keep, tmp_path):
    writer = Writer(tmp_path, keep)
    writer.save(1, 2, 3)
    draft = writer.draft(history(4, points=2))
    os.truncate(draft.folder / HISTORY, (draft.folder / HISTORY).stat().st_size - 7)
    for name in writer.store.names():
        assert_whole(tmp_path / name)
    draft.discard()
    for epoch in (5, 6, 7):
        assert_whole(writer.save(epoch))


@pytest.mark.parametrize("harm", [os.unlink, lambda path: os.truncate(path, 5)], ids=["deleted", "truncated"])
def test_a_file_that_has_changed_is_not_continued(harm, tmp_path):
    writer = Writer(tmp_path)
    writer.save(1, 2)
    harm(tmp_path / "000001" / HISTORY)
    assert_whole(writer.save(3))


def test_a_file_system_needs_no_hard_links(tmp_path, monkeypatch):
    def refuse(source, target):
        raise OSError(errno.EPERM, "Operation not permitted")

    monkeypatch.setattr(os, "link", refuse)
    assert_whole(Writer(tmp_path).save(1, 2, 3, 4))


def test_values_that_strict_json_lacks_are_kept(tmp_path):
    entry = {"loss": math.inf, "acc": math.nan, "own": np.arange(2), "note": "a\nb\u2028c"}
    path = Writer(tmp_path).draft({"epochs": [entry], "validations": []}).finish({}, "000001")
    np.testing.assert_equal(Saved(path).tree(RECORD)["history"]["epochs"], [{**entry, "own": [0, 1]}])
