"""What the passes of a `generate_data` leave on its object, and the warnings of its first pass, in one process."""

import numpy as np
import pytest
import torch
import torch.nn.functional as F

import nnlo
from nnlo.data.order import attributes
from nnlo.data.order.attributes import AttributeSnapshot
from tests.support import stateful_generators as kinds
from tests.support.stateful_generators import FILES, KINDS, SAMPLES, interrupt, make_counted, record_warnings, train


@pytest.mark.parametrize("kind", ["Rotation", "OwnGenerator", "Counter"])
def test_the_passes_are_those_of_a_plain_loop(kind):
    model = kinds.make_model()
    optimizer = torch.optim.SGD(model.parameters(), 0.5)
    data = KINDS[kind]()
    data.set_file_names(FILES)
    for _ in range(4):
        for x, y in data.generate_data():
            optimizer.zero_grad()
            F.cross_entropy(model(torch.tensor(x)), torch.tensor(y)).backward()
            optimizer.step()
    torch.testing.assert_close(train(None, KINDS[kind]()), model.weight)


@pytest.mark.slow
@pytest.mark.parametrize("samples", [2 * SAMPLES, 2 * SAMPLES + 24])
@pytest.mark.parametrize("kind", list(KINDS))
def test_a_resumed_run_equals_the_unbroken_one(kind, samples, tmp_path):
    expected = train(None, KINDS[kind]())
    options = interrupt(None, kind, tmp_path, samples)
    assert torch.equal(train(None, KINDS[kind](), **options), expected)


def test_labels_stay_with_features_that_are_too_large_to_follow(monkeypatch):
    monkeypatch.setattr(attributes, "_LARGEST_BYTES", 1000)
    data = kinds.Rows()
    data.x = kinds.X.copy()
    snapshot = AttributeSnapshot(data)
    data.x[:] = data.x[::-1]
    data.order[:] = data.order[::-1]
    data.names.reverse()
    snapshot.restore()
    assert np.array_equal(data.x, kinds.X[data.order])
    assert data.names == FILES


def test_a_number_stays_with_the_file_that_it_describes():
    data = kinds.Rows()
    data.loaded = -1
    snapshot = AttributeSnapshot(data)
    data.loaded = 3
    data.rows = kinds.X[:3]
    assert snapshot.find_changes() == {}


def test_the_order_of_other_lists_is_not_repeated():
    data = kinds.Rows()
    snapshot = AttributeSnapshot(data)
    data.names.reverse()
    other = kinds.Rows()
    other.names = FILES[:4]
    AttributeSnapshot(other).repeat(snapshot.find_changes())
    assert other.names == FILES[:4]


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
        (SAMPLES, Leftovers, {"epochs": 14}, False),
    ],
)
def test_a_count_that_moves_the_epochs_is_named(count, base, options, warns):
    with record_warnings() as texts:
        train(None, make_counted(lambda _: count, base), **options)
    assert [f"says {count} samples, but a pass of generate_data() yields 72" in text for text in texts] == [
        True
    ] * warns


class KeepsNames(kinds.OwnList):
    def set_file_names(self, names):
        super().set_file_names(names)
        self.names = list(names)


@pytest.mark.parametrize(
    ("kind", "val_list", "val_kind", "warns"),
    [
        (kinds.OwnList, ["5"], None, True),
        (KeepsNames, ["5"], None, True),
        (kinds.NumpyNames, ["5"], None, False),
        (kinds.OwnList, None, None, False),
        (kinds.OwnList, FILES, None, False),
        (kinds.OwnList, ["5"], kinds.OwnList, False),
    ],
)
def test_validation_files_that_are_not_read_are_named(kind, val_list, val_kind, warns):
    with record_warnings() as texts:
        kinds.make_manager(None, kind(), val_list, val_data=val_kind and val_kind()).train()
    assert ["val_list (--val-data) are not read" in text and "as val_data" in text for text in texts] == [True] * warns


def test_a_generator_that_was_given_its_own_files_gets_no_warning():
    val_data = KeepsNames()
    val_data.set_file_names(["5"])
    with record_warnings() as texts:
        train(None, KeepsNames(), val_data)
        nnlo.evaluate(kinds.make_model(), val_data, loss="cross_entropy")
    assert texts == []
