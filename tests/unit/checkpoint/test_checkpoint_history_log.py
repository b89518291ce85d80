"""The history in checkpoints: each has all of it, and writes only what is new."""

import copy
import errno
import math
import os
import shutil

import numpy as np
import pytest

from nnlo import Algo, Callback
from nnlo.checkpoint import store as store_module
from nnlo.checkpoint.history_log import HistoryLog
from nnlo.checkpoint.store import (
    HISTORY_FILE,
    RECORD_FILE,
    CheckpointStore,
    SavedCheckpoint,
    find_latest_checkpoint,
)
from nnlo.comm.virtual import VirtualWorld
from nnlo.storage.serialize import serialize
from tests.support.histories import history
from tests.support.jobs import Rows, labelled, train_here
from tests.support.resuming import network


class Writer:
    def __init__(self, base, keep=2):
        self.store = CheckpointStore(base, keep)
        self.log = HistoryLog(keep)

    def draft(self, content, is_last=False):
        draft = self.store.create_draft()
        record = serialize({"history": self.log.write(draft, content, is_last)})
        draft.open_file(RECORD_FILE)
        draft.write(record)
        draft.close_file()
        return draft

    def save(self, *epochs):
        for epoch in epochs:
            path = self.draft(history(epoch, points=2)).finish({}, f"{epoch:06d}")
            self.store.prune()
        return path


def assert_whole(path):
    assert SavedCheckpoint(path).read_tree(RECORD_FILE)["history"] == history(int(path.name), points=2)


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


@pytest.mark.sampled(2)
@pytest.mark.parametrize("keep", [1, 2, 99])
@pytest.mark.slow
def test_ten_times_the_epochs_write_ten_times_the_bytes(keep, written, tmp_path):
    totals = []
    for epochs in (4, 40):
        data = Rows(*labelled(8), 8)
        options = {"checkpoint": tmp_path / str(epochs), "checkpoint_interval": 1, "keep": keep}
        written.clear()
        run = train_here(VirtualWorld(2), data, Algo("sgd"), network, epochs=epochs, val=data, **options)
        totals.append(sum(written))
    assert totals[1] < 10.3 * totals[0]
    saved = find_latest_checkpoint(tmp_path / "40").read_tree(RECORD_FILE)["history"]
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
    with open(last / HISTORY_FILE, "r+b") as file:
        file.write(b"damage")
    assert find_latest_checkpoint(tmp_path).folder.name == "000005"
    assert_whole(tmp_path / "000005")


@pytest.mark.parametrize("keep", [1, 2])
def test_a_write_that_is_torn_harms_neither_earlier_nor_later_checkpoints(keep, tmp_path):
    writer = Writer(tmp_path, keep)
    writer.save(1, 2, 3)
    draft = writer.draft(history(4, points=2))
    os.truncate(draft.folder / HISTORY_FILE, (draft.folder / HISTORY_FILE).stat().st_size - 7)
    for name in writer.store.list_names():
        assert_whole(tmp_path / name)
    draft.discard()
    for epoch in (5, 6, 7):
        assert_whole(writer.save(epoch))


@pytest.mark.parametrize("harm", [os.unlink, lambda path: os.truncate(path, 5)], ids=["deleted", "truncated"])
def test_a_file_that_has_changed_is_not_continued(harm, tmp_path):
    writer = Writer(tmp_path)
    writer.save(1, 2)
    harm(tmp_path / "000001" / HISTORY_FILE)
    assert_whole(writer.save(3))


def test_a_file_system_needs_no_hard_links(tmp_path, monkeypatch):
    def refuse(source, target):
        raise OSError(errno.EPERM, "Operation not permitted")

    monkeypatch.setattr(os, "link", refuse)
    assert_whole(Writer(tmp_path).save(1, 2, 3, 4))


def test_values_that_strict_json_lacks_are_kept(tmp_path):
    entry = {"loss": math.inf, "acc": math.nan, "own": np.arange(2), "note": "a\nb\u2028c"}
    path = Writer(tmp_path).draft({"epochs": [entry], "validations": []}).finish({}, "000001")
    np.testing.assert_equal(
        SavedCheckpoint(path).read_tree(RECORD_FILE)["history"]["epochs"], [{**entry, "own": [0, 1]}]
    )


@pytest.mark.parametrize("keep", [1, 2])
def test_later_checkpoints_do_not_inherit_damage_that_keeps_the_size(keep, tmp_path):
    writer = Writer(tmp_path, keep)
    damaged = writer.save(1, 2, 3) / HISTORY_FILE
    with open(damaged, "r+b") as file:
        file.write(b"damage")
    os.utime(damaged, (0, damaged.stat().st_mtime + 1))  # the file system's clock may not have ticked yet
    for epoch in (4, 5, 6):
        assert_whole(writer.save(epoch))


CHANGES = {
    "added": lambda content: content["epochs"][0].update(note="best so far"),
    "nested": lambda content: content["epochs"][0]["staleness"]["histogram"].append(7),
    "array": lambda content: content["epochs"][1]["own"].fill(5),
    "removed": lambda content: content["validations"].pop(0),
    "cleared": lambda content: content["validations"].clear(),
}


@pytest.mark.parametrize("keep", [1, 99])
@pytest.mark.parametrize("change", CHANGES)
def test_changes_to_earlier_entries_reach_later_checkpoints_only(change, keep, tmp_path):
    writer = Writer(tmp_path, keep)
    content = copy.deepcopy(history(2, points=2))
    content["epochs"][1]["own"] = np.arange(3)
    expected = {}
    for number in range(1, 7):
        if number == 4:
            CHANGES[change](content)
        content["validations"].append({"samples": number, "val_loss": math.nan})
        expected[writer.draft(content).finish({}, f"{number:06d}")] = copy.deepcopy(content)
    for path, written_content in expected.items():
        np.testing.assert_equal(SavedCheckpoint(path).read_tree(RECORD_FILE)["history"], written_content)


def test_a_late_checkpoint_compares_no_more_entries_than_an_early_one(tmp_path):
    class Entry(dict):
        def __eq__(self, other):
            compared[-1] += 1
            return super().__eq__(other)

    compared = []
    for epochs in (200, 2000):
        compared.append(0)
        writer = Writer(tmp_path / str(epochs))
        content = {"epochs": [Entry(epoch=epoch) for epoch in range(epochs)]}
        for name in ("000001", "000002"):
            writer.draft(content).finish({}, name)
    assert compared[0] == compared[1]


@pytest.mark.parametrize(("checkpoints", "is_last"), [(1, True), (8, False)])
def test_a_change_to_a_very_old_entry_is_found(checkpoints, is_last, tmp_path):
    writer = Writer(tmp_path)
    content = {"epochs": [{"epoch": epoch} for epoch in range(500)]}
    writer.draft(content).finish({}, "000001")
    content["epochs"][300]["note"] = "best"
    for _ in range(checkpoints):
        path = writer.draft(content, is_last).finish({}, writer.store.next_name())
    assert SavedCheckpoint(path).read_tree(RECORD_FILE)["history"] == content


def test_a_callback_may_change_earlier_epochs(tmp_path):
    class Annotate(Callback):
        previous = None

        def on_epoch_end(self, epoch, logs):
            if self.previous:
                self.previous["next_loss"] = logs["loss"]
            self.previous = logs

    options = {"checkpoint": tmp_path, "checkpoint_interval": 1, "callbacks": [Annotate()]}
    train_here(VirtualWorld(2), Rows(*labelled(8), 8), Algo("sgd"), network, epochs=4, **options)
    epochs = find_latest_checkpoint(tmp_path).read_tree(RECORD_FILE)["history"]["epochs"]
    assert [entry["next_loss"] for entry in epochs[:-1]] == [entry["loss"] for entry in epochs[1:]]


def test_jobs_that_resume_in_a_folder_or_its_linked_copy_leave_its_files_alone(tmp_path):
    Writer(tmp_path / "first", keep=99).save(1, 2, 3, 4)
    shutil.copytree(tmp_path / "first", tmp_path / "copy", copy_function=os.link)
    before = {path: path.read_bytes() for path in tmp_path.glob(f"*/*/{HISTORY_FILE}")}
    for folder in ("first", "copy"):
        writer = Writer(tmp_path / folder, keep=99)
        for epochs in (2, 3, 4, 5):  # from the first checkpoint on
            path = writer.draft(history(epochs)).finish({}, writer.store.next_name())
            assert SavedCheckpoint(path).read_tree(RECORD_FILE)["history"] == history(epochs)
    assert before == {path: path.read_bytes() for path in before}


@pytest.mark.parametrize("is_best", [True, False])
def test_the_best_checkpoint_is_marked_after_a_kill_just_before_that(is_best, tmp_path):
    writer = Writer(tmp_path, keep=1)
    writer.store.mark_best(writer.save(1).name)
    writer.draft(history(2, points=2)).finish({"is_best": is_best}, "000002")
    resumed = Writer(tmp_path, keep=1)
    resumed.store.open()
    resumed.save(3, 4)
    assert resumed.store.list_names() == ["000002" if is_best else "000001", "000004"]
    assert_whole(tmp_path / resumed.store.best_name())
