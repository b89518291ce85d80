"""What the passes of a `generate_data` leave on its object, and the warnings of its first pass, in one process."""

from contextlib import nullcontext

import numpy as np
import pytest
import torch

import nnlo
from nnlo.data.datasets.self_sharding import depends_on_worker
from nnlo.data.order.first_pass import ClassWatcher, EndlessWatcher, list_classes
from nnlo.errors import DataError
from tests.support import stateful_generators as kinds
from tests.support.stateful_generators import FILES, KINDS, SAMPLES, interrupt, make_counted, record_warnings, train


def test_each_pass_goes_on_from_the_order_that_the_last_has_left():
    orders = []

    class Logged(kinds.Reversal):
        def choose_rows(self):
            orders.append(list(self.file_names))
            return super().choose_rows()

    train(None, Logged())
    assert orders[-4:] in ([FILES, FILES[::-1]] * 2, [FILES[::-1], FILES] * 2)


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize("samples", [2 * SAMPLES, 2 * SAMPLES + 24])
@pytest.mark.parametrize("kind", kinds.RESUMABLE)
def test_a_resumed_run_equals_the_unbroken_one(kind, samples, tmp_path):
    expected = train(None, KINDS[kind]())
    options = interrupt(None, KINDS[kind](), tmp_path, samples)
    assert torch.equal(train(None, KINDS[kind](), **options), expected)


def test_a_resume_leaves_file_names_that_the_generator_has_assigned(tmp_path):
    options = interrupt(None, kinds.NamesWithLabels(), tmp_path, 2 * SAMPLES + 24)
    resumed = train(None, kinds.NamesWithLabels(), **options)  # each pass asserts that its two lists agree
    assert not torch.equal(resumed, kinds.make_model().weight)


class Leftovers(kinds.Rows):
    """Drops a row of each file."""

    def choose_rows(self):
        return super().choose_rows()[: -len(self.file_names)]


@pytest.mark.parametrize(
    ("count", "base", "options", "warns"),
    [
        (2 * SAMPLES, kinds.Rows, {}, True),
        (2 * SAMPLES, kinds.Rows, {"split_batches": True}, True),
        (SAMPLES // 2, kinds.Rows, {}, True),
        (SAMPLES, kinds.Rows, {}, False),
        (SAMPLES, kinds.Rows, {"epochs": None, "rounds": 5}, False),
        (SAMPLES, Leftovers, {"epochs": 5}, False),
        (SAMPLES + 8, kinds.Rows, {"epochs": 10}, True),
    ],
)
def test_a_count_that_moves_the_epochs_is_named(count, base, options, warns):
    with record_warnings() as texts:
        train(None, make_counted(lambda _: count, base), **options)
    said = f"says {count} samples, but a pass of generate_data() yields 72"
    assert [said in text for text in texts] == [True] * warns


class KeepsNames(kinds.OwnList):
    def set_file_names(self, names):
        super().set_file_names(names)
        self.names = list(names)


@pytest.mark.parametrize(
    ("kind", "val_list", "val_kind", "is_refused"),
    [
        (kinds.OwnList, ["5"], None, True),
        (KeepsNames, ["5"], None, True),
        (kinds.NumpyNames, ["5"], None, False),
        (kinds.OwnList, None, None, False),
        (kinds.OwnList, FILES, None, False),
        (kinds.OwnList, ["5"], kinds.OwnList, False),
    ],
)
def test_validation_files_that_are_not_read_are_refused(kind, val_list, val_kind, is_refused):
    refusal = pytest.raises(DataError, match=r"files of val_list .* as val_data")
    with record_warnings() as texts, refusal if is_refused else nullcontext():
        kinds.make_manager(None, kind(), val_list, val_data=val_kind and val_kind()).train()
    assert texts == []


def test_a_generator_that_was_given_its_own_files_gets_no_warning():
    val_data = KeepsNames()
    val_data.set_file_names(["5"])
    with record_warnings() as texts:
        train(None, KeepsNames(), val_data)
        nnlo.evaluate(kinds.make_model(), val_data, loss="cross_entropy")
    assert texts == []


def test_a_list_that_was_set_on_the_training_object_is_refused_too():
    data = kinds.OwnList()
    data.set_file_names(["5"])
    with pytest.raises(DataError, match="files of val_list"):
        kinds.make_manager(None, data, ["5"]).train()


class NamesOfTheClass(kinds.Rows):
    file_names = FILES


@pytest.mark.parametrize(
    ("kind", "lists", "is_read", "is_refused"),
    [
        (kinds.OwnList, [FILES, ["5"]], False, True),
        (kinds.OwnList, [FILES, ["5"]], True, False),
        (kinds.OwnList, [FILES], False, False),  # as by a constructor that names its files
        (NamesOfTheClass, [FILES, ["5"]], False, False),
    ],
)
def test_test_files_that_are_never_read_are_refused(kind, lists, is_read, is_refused):
    data = kind()
    for names in lists:
        data.set_file_names(names)
    if is_read:
        data.names = list(data.file_names)
    with pytest.raises(DataError, match=r"does not read self\.file_names") if is_refused else nullcontext():
        assert nnlo.evaluate(kinds.make_model(), data, loss="cross_entropy")["loss"] > 0


def test_a_setter_of_the_file_names_gets_each_name_once():
    class InFolder(kinds.Rows):
        @property
        def file_names(self):
            return self.paths

        @file_names.setter
        def file_names(self, names):
            self.paths = [f"data/{name}" for name in names]

        def choose_rows(self):
            paths.update(self.file_names)
            return np.arange(SAMPLES)

    paths = set()
    kinds.make_manager(None, InFolder(), ["5"], worker_accuracy=True).train()
    assert paths == {f"data/{name}" for name in [*FILES, "5"]}


@pytest.mark.parametrize(("second", "warns"), [(np.linspace(0, 1, 4), True), (np.arange(4), False)])
def test_first_labels_of_one_class_are_a_tag_if_later_ones_have_classes(second, warns):
    watcher = ClassWatcher("Rows", [[1, 1, 1, 1]], "leave out --mode downpour")
    with record_warnings() as texts:
        watcher.observe(kinds.X[:4], [np.zeros(4), second])
        watcher.finish()
    assert ["only class 0" in text for text in texts] == [True] * warns


def test_the_classes_of_a_dict_are_those_of_its_labels():
    assert list_classes({"input": kinds.X[:3], "labels": kinds.Y[:3]}, None) == [0, 1, 2]
    assert list_classes({"input": kinds.X[:3]}, None) == []


def test_a_validation_that_seems_endless_is_named(monkeypatch, caplog):
    class Long(kinds.Rows):
        def choose_rows(self):
            return np.tile(super().choose_rows(), 100 if self.file_names == ["5"] else 1)

    monkeypatch.setattr("nnlo.data.order.first_pass._ENDLESS_SECONDS", 0)
    caplog.set_level("INFO", "nnlo")
    for val_list, levels in ((["5"], ["INFO"]), (["4"], [])):
        caplog.clear()
        kinds.make_manager(None, make_counted(lambda _: SAMPLES, Long), val_list).train()
        assert [record.levelname for record in caplog.records if "if it loops for ever" in record.message] == levels


@pytest.mark.parametrize("verbose", [False, True])
def test_a_verbose_run_prints_that_a_validation_seems_endless(verbose, monkeypatch, capsys):
    monkeypatch.setattr("nnlo.data.order.first_pass._ENDLESS_SECONDS", 0)
    watcher = EndlessWatcher("Long", epoch_samples=1, verbose=verbose)
    watcher.observe(kinds.X, kinds.Y)
    assert ("if it loops for ever" in capsys.readouterr().err) == verbose


@pytest.mark.parametrize("shards_itself", [False, True])
def test_two_alternating_orders_are_told_from_shards(shards_itself):
    files = [0, 1, 2, 3]

    def read_first(worker):
        files.reverse()
        return files[worker if shards_itself else 0]

    assert depends_on_worker(read_first) == shards_itself


def test_a_subclass_gives_sample_weights_with_its_labels():
    def train_with(label_of_unweighted):
        data = kinds.make_labelled(lambda rows: [np.where(rows % 2, kinds.Y[rows], label_of_unweighted), rows % 2.0])
        data.has_sample_weights = True
        manager = kinds.make_manager(None, data, None)
        manager.train()
        return manager.model.weight

    assert torch.equal(train_with(0), train_with(1))
    assert not torch.equal(train_with(0), kinds.make_model().weight)
