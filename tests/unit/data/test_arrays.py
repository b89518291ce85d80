"""Whatever has a length and rows gives the batches that numpy's arrays give."""

import h5py
import numpy as np
import pandas as pd
import pytest
import scipy.sparse
import torch

import nnlo
from nnlo.data import as_data
from nnlo.data.base import split_batch
from nnlo.data.datasets.keys import SampleKeys
from nnlo.data.loader import make_batch
from nnlo.data.sources import open_data
from nnlo.errors import OptionsError

X = np.arange(36, dtype=np.float32).reshape(12, 3)
Y = np.arange(12) % 3
ROWS = np.array([7, 1, 7, 2])
FRAME = pd.DataFrame(X, columns=list("abc"), index=range(12, 0, -1))
TABLE = FRAME.assign(kind=Y)


def check(data, x, y):
    batch = make_batch(data, *split_batch(data.read_batch(ROWS)), torch.float32)
    torch.testing.assert_close((batch.x, batch.y), (torch.tensor(x[ROWS]), torch.tensor(y[ROWS])), equal_nan=True)


class RowByRow:
    """Has nothing but a length and rows, and notes which are read."""

    def __init__(self):
        self.read = set()

    def __len__(self):
        return len(X)

    def __getitem__(self, row):
        self.read.add(int(row))
        return X[row]


PAIRS = {
    "a list of frame and series": [FRAME, TABLE["kind"]],
    "nullable and categorical": (FRAME.convert_dtypes(), TABLE["kind"].astype("category")),
    "a series of rows": (pd.Series(list(X)), tuple(Y)),
    "lists of tensors": (list(torch.tensor(X)), list(torch.tensor(Y))),
    "sparse counts": (scipy.sparse.coo_matrix(X.astype(int)), Y),
    "sparse tensor": (torch.tensor(X).to_sparse(), Y),
    "sparse by keys": (scipy.sparse.dok_matrix(X), Y),
    "samples with series": list(zip(map(pd.Series, X), Y, strict=True)),
    "big-endian records": (np.rec.fromarrays(X.T.astype(">f8")), Y.astype(">i8")),
}


@pytest.mark.parametrize("kind", PAIRS)
def test_a_pair_gives_its_rows(kind):
    check(as_data(PAIRS[kind]), X, Y)


def test_a_table_of_arrow_gives_its_rows():
    arrow = pytest.importorskip("pyarrow")
    check(as_data((arrow.Table.from_pandas(FRAME, preserve_index=False), arrow.array(Y))), X, Y)


def test_as_many_rows_as_columns_are_not_several_inputs():
    square = np.eye(12, dtype=np.float32)
    check(as_data((list(square), list(2 * square))), square, 2 * square)


def test_a_tuple_of_samples_stays_one():
    check(as_data(tuple(zip(X, Y.tolist(), strict=True))), X, Y)


def test_only_the_first_row_and_those_of_the_batch_are_read():
    rows = RowByRow()
    check(as_data((rows, Y)), X, Y)
    assert rows.read == {0, *ROWS}


def test_a_compound_dataset_stays_in_its_file(tmp_path):
    with h5py.File(tmp_path / "table.h5", "w") as file:
        file["table"] = np.zeros_like(TABLE.to_records(index=False))
        data = open_data(file["table"], SampleKeys(feature_columns=("c", "a"), label_columns=("kind",)))
        file["table"][:] = TABLE.to_records(index=False)
        check(data, X[:, [2, 0]], Y)


MASKED = np.ma.masked_equal(X, 4)
WITH_GAP = {
    "masked": (MASKED, Y),
    "masked integers": (MASKED.astype(int), Y),
    "masked samples": list(zip(MASKED, Y, strict=True)),
    "None": (MASKED.tolist(), Y),
    "NA": (FRAME.convert_dtypes().mask(X == 4), Y),
}


@pytest.mark.parametrize("kind", WITH_GAP)
def test_a_missing_value_is_nan(kind):
    check(as_data(WITH_GAP[kind]), MASKED.filled(np.nan), Y)


def test_masked_classes_get_the_label_to_ignore():
    data = as_data((X, np.ma.masked_equal(Y, 2)))
    data.ignore_label = -1
    check(data, X, np.where(Y == 2, -1, Y))


@pytest.mark.parametrize(
    ("source", "keys", "said"),
    [
        (([X[:n] for n in range(1, 13)], Y), SampleKeys(), "pad them"),
        ((FRAME.assign(day=pd.Timestamp(0)), Y), SampleKeys(), "'day' does not hold numbers"),
        (TABLE, SampleKeys(label_columns=("class",)), "no column 'class', but a, b, c, kind"),
        (TABLE, SampleKeys(features=("img",)), "no 'img', but a, b, c, kind"),
        ((X, Y), SampleKeys(feature_columns=("a",)), "has no named columns"),
        ((FRAME, Y[1:].tolist()), SampleKeys(), r"lengths \[11, 12\]"),
    ],
)
def test_what_gives_no_batch_is_refused(source, keys, said):
    with pytest.raises(OptionsError, match=said):
        open_data(source, keys)


@pytest.mark.parametrize("option", ["features_name", "labels_name"])
@pytest.mark.parametrize("data", [{"input": X, "y": Y}, [{"input": row, "y": 0} for row in X]])
def test_a_name_that_the_samples_lack_is_warned_of_once(data, option, caplog):
    history = nnlo.fit(torch.nn.Linear(3, 3), data, data, batch=4, epochs=1, verbose=False, **{option: "img"})
    assert history["outcome"] == "done"
    assert caplog.text.count("no 'img', but input, y") == 1


@pytest.mark.parametrize("sample", [{"input": [1.0, 2.0], "y": 0}, {"row": [1.0, 2.0], "y": 0}, ([1.0, 2.0], 0)])
def test_a_plain_list_in_a_sample_is_named_as_the_cause(sample):
    with pytest.raises(OptionsError, match=r"torch\.tensor\(values\)"):
        nnlo.fit(torch.nn.Linear(2, 2), [sample] * 12, verbose=False)


def test_a_number_beside_a_list_is_not_taken_for_the_input():
    samples = [{"tokens": [1, 2], "length": 2, "y": 0}] * 12
    with pytest.raises(OptionsError, match="the samples have tokens, length"):
        nnlo.fit(torch.nn.Embedding(3, 2), samples, verbose=False)


SAMPLES = [{"scan": row, "y": 0} for row in X]


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(SAMPLES)


@pytest.mark.parametrize("data", [{"scan": X, "y": Y}, SAMPLES, torch.utils.data.DataLoader(SAMPLES, 4), Stream()])
def test_a_step_gets_whole_samples_in_spite_of_names(data, caplog):
    def step(model, batch):
        assert list(batch) == ["scan", "y"]
        return model(batch["scan"]).mean()

    nnlo.fit(torch.nn.Linear(3, 3), data, data, step=step, features_name="scan", epochs=1, verbose=False)
    assert caplog.text.count("has no effect with a step") == 1


def test_names_choose_for_a_step_among_arrays_of_different_lengths():
    keys = SampleKeys(("scan",), ("kind",), has_step=True)
    check(open_data({"scan": X, "kind": Y, "classes": Y[:3]}, keys), X, Y)
