"""Files of a job that differ are converted, matched by name or refused, by --check-data as by a training."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import h5py
import numpy as np
import pytest
import torch
from numpy.lib.recfunctions import structured_to_unstructured
from torch import nn

from nnlo import Algo, H5Data, MPIManager
from nnlo.comm.virtual import VirtualWorld
from nnlo.errors import DataError, NnloError, OptionsError
from nnlo.logs import LOG
from tests.support.driving import prepare_folder, run_driver
from tests.support.hdf5 import compound, copy_file, write
from tests.support.jobs import Built, labelled

X, Y = labelled(40)
LINEAR = partial(nn.Linear, 8, 4)


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    prepare_folder(tmp_path, monkeypatch)


@pytest.fixture
def warnings(monkeypatch):
    found = []
    monkeypatch.setattr(LOG, "warning", lambda text, *values: found.append(text % values))
    return found


def manager(train, val=None, data=None, make=LINEAR, ranks=None, **options):
    algo, comm = Algo("sgd", lr=0.1, synchronous=True), VirtualWorld(ranks) if ranks else None
    return MPIManager(comm, data or H5Data(8), algo, Built(make), 1, train, val, output=None, **options)


def losses(*arguments, **options):
    last = manager(*arguments, **options).train()["epochs"][-1]
    return last["loss"], last["val_loss"]


def assert_both_refuse(message, capsys, *arguments, **options):
    with pytest.raises(DataError, match=message):
        manager(*arguments, **options).train()
    with pytest.raises(DataError, match="1 of 2 files"):
        manager(*arguments, **options).check_data()
    assert any(line.startswith("WRONG b.h5") and message in line for line in capsys.readouterr().out.splitlines())


@pytest.mark.parametrize(("ranks", "split"), [(None, None), (3, 0.7)])
@pytest.mark.parametrize("labels", [("u1", "i8"), (">i2", "u8"), ("i8", "f8")])
def test_types_that_differ_are_converted(labels, ranks, split):
    """The narrower types come first, so that memory made for them would not hold the others."""
    counts = X.round()
    files = [
        write("a.h5", features=counts.astype("i1"), labels=Y.astype(labels[0])),
        write("b.h5", features=X, labels=(Y + 300).astype(labels[1])),
    ]
    same = [write("c.h5", features=counts, labels=Y), write("d.h5", features=X, labels=Y + 300)]
    options = {"make": partial(nn.Linear, 8, 304), "ranks": ranks, "train_split": split}
    assert losses(files, None if split else [copy_file(files[0])], **options) == losses(
        same, None if split else [copy_file(same[0])], **options
    )
    assert manager(files, None if split else [copy_file(files[0])], **options).check_data()


def test_validation_samples_of_another_type():
    """Integers become the floats that are trained on; floats cannot become the integers that a model needs."""
    counts = np.abs(X).round()
    files = write("bytes.h5", features=counts.astype("u1"), labels=Y), write("floats.h5", features=counts, labels=Y)
    assert losses(["a.h5"], [files[0]]) == losses(["a.h5"], [files[1]])
    files = write("bytes.h5", features=Y, labels=Y), write("floats.h5", features=Y / 2, labels=Y)
    with pytest.raises(OptionsError, match=r"^in validation, with eval mode, the model fails on input \(2,\) float32"):
        manager([files[0]], [files[1]], make=partial(nn.Embedding, 4, 4)).train()


@pytest.mark.parametrize(("value", "other"), [(np.uint64(2**63), "i8"), (np.int64(2**53 + 1), "f8")])
def test_numbers_that_would_change_are_refused(value, other, capsys):
    write("a.h5", features=X, labels=Y.astype(other))
    write("b.h5", features=X, labels=np.where(np.arange(40) == 30, value, Y.astype(value.dtype)))
    assert_both_refuse(f"{value} does not fit into", capsys, ["a.h5", "b.h5"])


LISTS = pytest.mark.parametrize("lists", [(["a.h5", "b.h5"],), (["a.h5"], ["b.h5"])])


class Two(nn.Linear):
    def forward(self, eta, pt):
        return super().forward(torch.cat([eta, pt], 1))


@LISTS
def test_group_members_that_differ_are_refused(lists, capsys):
    for file, name in (("a.h5", "pt"), ("b.h5", "PT")):
        write(file, **{f"features/{name}": X[:, :4], "features/eta": X[:, 4:], "labels": Y})
    message = "'features' holds PT, eta, while in a.h5 it holds eta, pt"
    assert_both_refuse(message, capsys, *lists, make=partial(Two, 8, 4))


@LISTS
@pytest.mark.parametrize("in_table", [False, True])
def test_enums_must_agree(lists, in_table, capsys):
    def write_enum(file, **numbers):
        labels = (Y % 2).astype(h5py.enum_dtype(numbers, "i1"))
        write(file, features=X, labels=compound({"kind": labels}) if in_table else labels)

    data = H5Data(8, label_columns="kind" if in_table else None)
    write_enum("a.h5", quark=0, gluon=1)
    write_enum("b.h5", gluon=0, quark=1)
    assert_both_refuse("has gluon=0, quark=1, but quark=0, gluon=1 in a.h5", capsys, *lists, data=data)
    write_enum("b.h5", quark=0, gluon=1, top=2)
    assert manager(*lists, data=data).train()["outcome"] == "done"


def test_a_function_gets_fields_in_one_order():
    columns = {f"x{i}": X[:, i] for i in range(8)}
    write("a.h5", features=compound(columns), labels=Y)
    write("b.h5", features=compound({"more": Y} | dict(reversed(columns.items()))), labels=Y)
    data = H5Data(8, ("features", lambda table: structured_to_unstructured(table)[:, :8].astype("f4")))
    assert losses(["a.h5", "b.h5"], [copy_file("b.h5")], data) == losses(["a.h5", "a.h5"], [copy_file("a.h5")], data)


def test_rows_that_were_never_written(warnings, capsys):
    with h5py.File("a.h5", "w") as handle:
        handle["features"] = X
        handle.create_dataset("labels", (40,), "i8", chunks=(10,))[:20] = Y[:20]
    message = "'labels' of shape (40,) has rows that were never written, from row 20"
    manager(["a.h5"], data=H5Data(8, ignore_label=3), ranks=3).train()
    assert len(warnings) == 1 and warnings[0].startswith(f"a.h5: {message}")
    with pytest.raises(DataError, match="1 of 1"):
        manager(["a.h5"]).check_data()
    assert message in capsys.readouterr().out


def late(array, value):
    changed = array.copy()
    changed[29] = value
    return changed


@pytest.mark.parametrize(
    ("x", "y", "make", "message"),
    [
        (X, late(np.eye(4)[Y], 1), LINEAR, "row 29: labels (2, 4) are neither classes nor probabilities"),
        (late(Y, 4), Y, partial(nn.Embedding, 4, 4), "row 29: the model fails on input"),
        (late(X.astype("f8"), 1e300), Y, LINEAR, "8 inf in float32, the first in row 29"),
    ],
)
def test_every_row_is_checked_as_the_model_gets_it(x, y, make, message, capsys):
    with pytest.raises(DataError, match="1 of 1"):
        manager([write(features=x, labels=y)], make=make).check_data()
    assert message in capsys.readouterr().out


@pytest.mark.parametrize("class_weights", [None, "balanced", [1, 2, 3, 4]])
def test_the_check_knows_weights_and_ignored_labels(class_weights, capsys):
    labels = np.where(np.arange(40) < 10, -1, np.arange(40) % 4)
    data = H5Data(8, sample_weights_name="w", class_weights=class_weights, ignore_label=-1)
    made = manager([write(features=X, labels=labels, w=late(np.ones(40), -1))], data=data, ranks=3)
    assert made.check_data() and made.train()["outcome"] == "done"
    for y, weight, message in ((late(labels, -2), 1, "row 29: labels hold -2"), (labels, np.nan, "weight in row 29")):
        with pytest.raises(DataError, match="1 of 1"):
            manager([write(features=X, labels=y, w=late(np.ones(40), weight))], data=data).check_data()
        assert message in capsys.readouterr().out


def test_the_check_accepts_a_sample_of_no_class_as_a_training_does():
    made = manager([write(features=X, labels=late(np.eye(4)[Y], 0))])
    assert made.check_data() and made.train()["outcome"] == "done"


def test_the_check_refuses_a_split_as_a_training_does():
    with pytest.raises(NnloError, match="leaves none of 40 samples"):
        manager(["a.h5"], train_split=0.999).check_data()


def test_a_group_that_does_not_fit_the_model_lists_its_members():
    write(**{"features/pt": X[:, 0], "features/eta": X[:, 1], "labels": Y})
    with pytest.raises(OptionsError, match=r"in a\.h5, 'features' is read as a list of eta, pt: .*--feature-columns"):
        manager(["a.h5"]).train()


def test_the_flags_are_read_and_recorded():
    plain = run_driver("--epochs", "1")
    for file in ("a.h5", "b.h5"):
        with h5py.File(file) as handle:
            columns = {f"jets/{i}": values[None] for i, values in enumerate(handle["features"][:].T)}
            columns["jets/kind"] = handle["labels"][:][None]
        write(file, **columns)
    flags = ["--feature-columns", "0,1,2,3,4,5,6,7", "--label-columns", "kind", "--sample-axis", "last"]
    history = run_driver("--epochs", "1", *flags)
    assert history["epochs"][0]["loss"] == plain["epochs"][0]["loss"]
    recorded = {"feature_columns": list("01234567"), "label_columns": ["kind"], "sample_axis": "last"}
    assert recorded.items() <= history["arguments"].items()


MODEL = """
import torch
def get_model(inputs, hidden, classes): return torch.nn.Linear(inputs, classes)
def get_features(): return {name!r}, lambda x: x * 0
"""


@pytest.mark.parametrize("name", ["/features", "other"])
def test_the_function_of_the_model_applies_under_any_name_of_the_dataset(name):
    Path("mlp.py").write_text(MODEL.format(name=name))
    history = run_driver("--model", "mlp.py", "--features-name", "features", "--val-data", "val.list", "--lr", "0.1")
    assert history["epochs"][-1]["val_acc"] < 0.6


def test_enums_are_compared_between_tables_of_different_names(capsys):
    for file, name, numbers in (("a.h5", "signal", {"b": 0, "c": 1}), ("b.h5", "background", {"c": 0, "b": 1})):
        table = np.zeros(16, [("pt", "f4"), ("kind", h5py.enum_dtype(numbers, "i1"))])
        write(file, **{name: table})
    data = H5Data(8, feature_columns="pt", label_columns="kind")
    message = "the enum of the column 'kind' has c=0, b=1, but b=0, c=1 in a.h5"
    assert_both_refuse(message, capsys, ["a.h5", "b.h5"], data=data, make=partial(nn.Linear, 1, 2))


@pytest.mark.parametrize("is_virtual", [False, True])
def test_a_source_counts_once(is_virtual, warnings):
    Path("data").mkdir()
    write("data/part.h5", features=X, labels=Y)
    with h5py.File("data/all.h5", "w") as handle:
        for name, array in (("features", X), ("labels", Y)):
            if is_virtual:
                layout = h5py.VirtualLayout(array.shape, array.dtype)
                layout[:] = h5py.VirtualSource("part.h5", name, array.shape)
                handle.create_virtual_dataset(name, layout)
            else:
                handle[name] = h5py.ExternalLink("part.h5", name)
    assert manager("data").train()["train_samples"] == len(X)
    assert not warnings
    with pytest.raises(DataError, match=r"data/all\.h5 takes its samples from data/part\.h5"):
        manager(["data/all.h5", "data/part.h5"]).train()


def write_categorical(file, categories, name="kind/codes"):
    with h5py.File(file, "w") as handle:
        handle.update({"features": X, f"obs/{name}": Y % 2})
        if name == "kind/codes":
            handle["obs/kind/categories"] = list(categories)
        else:
            handle["obs/__categories/kind"] = list(categories)
            handle["obs/kind"].attrs["categories"] = handle["obs/__categories/kind"].ref
    return file


@pytest.mark.parametrize("name", ["kind/codes", "kind"])
def test_categories_are_compared(name, capsys):
    data = H5Data(8, labels_name=f"obs/{name}")
    first = write_categorical("a.h5", "abc", name)
    manager([first, write_categorical("fewer.h5", "ab", name)], data=data).train()
    message = f"the list of categories of 'obs/{name}' has b=0, c=1, but a=0, b=1, c=2 in a.h5"
    assert_both_refuse(message, capsys, [first], [write_categorical("b.h5", "bc", name)], data=data)


def test_categories_are_compared_between_the_sources_of_virtual_codes():
    layout = h5py.VirtualLayout((2, len(Y)), Y.dtype)
    layout[0] = h5py.VirtualSource(write_categorical("a.h5", range(30)), "obs/kind/codes", Y.shape)
    layout[1] = h5py.VirtualSource(write_categorical("b.h5", [*range(29), 77]), "obs/kind/codes", Y.shape)
    with h5py.File(write("all.h5", features=X[:2]), "a") as handle:
        handle.create_virtual_dataset("labels", layout)
    with pytest.raises(DataError, match=r"source b\.h5 has .* 77=29 and 20 more, but .* 29=29 and 20 more"):
        H5Data(8).describe_file("all.h5")
