"""No row is both trained on and scored, whichever way its file is named; and no row at a file's end is made up."""

import json
import os
from pathlib import Path

import h5py
import numpy as np
import pytest
import torch
from torch import nn

import nnlo
from nnlo.comm.virtual import VirtualWorld
from nnlo.drivers import OptimizationDriver, TrainingDriver
from nnlo.errors import DataError, OptionsError
from tests.support.hdf5 import write

#: The only feature of a row is its number.
X = np.arange(40, dtype="f4").reshape(40, 1)
PARTS = {"train0": range(12), "train1": range(12, 20), "val": range(20, 30), "test": range(30, 40)}
TRAINING_ROWS = list(range(20))
FLAGS = "--model net.py --loss mse --lr 0 --epochs 1 --trial-name t --train-data data --val-data data/val.h5"


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("data").mkdir()
    Path("net.py").write_text("from torch import nn\ndef get_model():\n    return nn.Linear(1, 1)\n")
    for name, rows in PARTS.items():
        write(f"data/{name}.h5", features=X[rows], labels=X[rows])


def write_virtual(file, *parts):
    """Join rows of other files, each given as (file, start, stop)."""
    with h5py.File(file, "w") as handle:
        for name in ("features", "labels"):
            layout = h5py.VirtualLayout((sum(stop - start for _, start, stop in parts), 1), "f4")
            row = 0
            for source, start, stop in parts:
                with h5py.File(source) as stored:
                    shape = stored[name].shape
                cells = h5py.VirtualSource(os.path.abspath(source), name, shape)[start:stop]
                layout[row : row + stop - start] = cells
                row += stop - start
            handle.create_virtual_dataset(name, layout)


def list_trained_rows(train, val=None, **options):
    """The numbers of the rows that a training has seen. None may count twice."""
    seen = set()

    def step(model, batch):
        if model.training:
            seen.update(batch[0].flatten().int().tolist())
        return model(batch[0]).square().mean()

    options = {"epochs": 1, "batch": 4, "optimizer": "sgd", "lr": 0, "verbose": False} | options
    history = nnlo.fit(nn.Linear(1, 1), train, val, step=step, **options)
    assert history["train_samples"] == len(seen)
    return sorted(seen)


@pytest.mark.parametrize("train", ["data", "data/*.h5", ["data/*.h5"], "globs.list", "alias"])
def test_a_folder_or_glob_leaves_out_the_validation_files(train):
    Path("globs.list").write_text("data/*.h5\n")
    os.symlink("data", "alias")
    os.link("data/test.h5", "hard.h5")
    assert list_trained_rows(train, "./data/../data/val.h5,hard.h5") == TRAINING_ROWS


def test_a_validation_folder_within_the_training_folder():
    Path("data/val").mkdir()
    for name in ("val.h5", "test.h5"):
        Path("data", name).rename(Path("data/val", name))
    assert list_trained_rows("data/**/*.h5", "data/val", comm=VirtualWorld(4)) == TRAINING_ROWS


@pytest.mark.parametrize(
    ("train", "val"),
    [("data/val.h5", "data/val.h5"), ("data", "data"), ("data/train0.h5", "data"), ("names.list", "link.h5"),
     ("data/val.h5", "virtual.h5"), ("virtual.h5", "data/val.h5"), ("virt*.h5,data/train1.h5", "data/val.h5")],
)  # fmt: skip
def test_rows_on_both_sides_are_refused(train, val):
    Path("names.list").write_text("data/train0.h5\ndata/val.h5\n")
    os.symlink("data/val.h5", "link.h5")
    write_virtual("virtual.h5", ("data/test.h5", 0, 10), ("data/val.h5", 9, 10))
    with pytest.raises(DataError, match="which is trained on: name other files"):
        list_trained_rows(train, val)


def test_a_virtual_dataset_stands_for_its_sources():
    write_virtual("data/all.h5", ("data/train0.h5", 0, 12), ("data/train1.h5", 0, 8))
    write_virtual("scored.h5", ("data/val.h5", 0, 10), ("data/test.h5", 0, 10))
    assert list_trained_rows("data", "scored.h5") == TRAINING_ROWS
    with pytest.raises(DataError, match=r"data/all\.h5 takes its samples from data/train1\.h5"):
        list_trained_rows("data/all.h5,data/train1.h5")


def test_a_virtual_dataset_with_validation_rows_gives_way_to_its_other_sources():
    write_virtual("data/all.h5", *((f"data/{name}.h5", 0, len(rows)) for name, rows in PARTS.items()))
    assert list_trained_rows("data", "data/val.h5,data/test.h5") == TRAINING_ROWS


@pytest.mark.parametrize("train", ["data/head.h5", "data"])
def test_virtual_datasets_may_divide_one_source(train):
    write_virtual("data/all.h5", *((f"data/{name}.h5", 0, len(rows)) for name, rows in PARTS.items()))
    write_virtual("data/head.h5", ("data/all.h5", 0, 15))
    write_virtual("data/tail.h5", ("data/all.h5", 15, 40))
    assert list_trained_rows(train, "data/tail.h5") == list(range(15))


def test_a_file_stays_if_each_side_has_datasets_of_its_own():
    write("data/val.h5", features=X[20:30], labels=X[20:30], x=X[30:], y=X[30:])
    write("data/test.h5", x=X[30:], y=X[30:])
    names = {"val_features_name": "x", "val_labels_name": "y"}
    assert list_trained_rows("data", "data/val.h5,data/test.h5", **names) == list(range(30))


def test_a_class_that_reads_whole_files():
    class Whole(nnlo.Data):
        def load_data(self, file):
            with h5py.File(file) as handle:
                return handle["features"][:], handle["labels"][:]

    def train(train_list):
        builder = nnlo.ModelPytorch(None, "net.py")
        algo = nnlo.Algo("sgd", lr=0, loss="mse")
        return nnlo.MPIManager(None, Whole(4), algo, builder, 1, train_list, ["data/val.h5"], output=None).train()

    assert train("data")["train_samples"] == 30
    with pytest.raises(DataError, match="trained on"):
        train(["data/val.h5"])


def test_the_driver_leaves_out_the_test_files():
    TrainingDriver.train([*FLAGS.split(), "--test-data", "data/test.h5"])
    history = json.loads(Path("net_t_history.json").read_text())
    assert (history["train_data"], history["train_samples"]) == ("data", 20)


@pytest.mark.slow
@pytest.mark.parametrize(("folds", "samples"), [("", 20), ("--n-fold 3", 20), ("--n-fold 2 --fold-by samples", 15)])
def test_a_search_leaves_out_the_test_files(folds, samples, monkeypatch):
    counts = []
    train = nnlo.MPIManager._train

    def count(manager, *arguments):
        result = train(manager, *arguments)
        counts.append(manager.history["train_samples"])
        return result

    monkeypatch.setattr(nnlo.MPIManager, "_train", count)
    Path("space.json").write_text('{"batch": [4]}')
    search = f"--test-data data/test.h5 --search-space space.json --num-iterations 1 {folds}"
    OptimizationDriver.search([*FLAGS.split(), *search.split()])
    assert np.mean(counts) == samples


def test_a_run_that_has_trained_on_the_validation_files_does_not_resume():
    list_trained_rows("data", checkpoint="cp")
    with pytest.raises(OptionsError, match=r"leaves out val\.h5"):
        list_trained_rows("data", "data/val.h5", restore="cp", epochs=2)


@pytest.mark.slow
def test_a_search_that_has_trained_on_the_test_files_does_not_resume():
    Path("space.json").write_text('{"batch": [4, 5]}')
    split = FLAGS.replace("--val-data data/val.h5", "--train-split 0.5")
    flags = f"{split} --search-space space.json --num-iterations 1 --opt-restore".split()
    OptimizationDriver.search(flags)
    with pytest.raises(OptionsError, match="the stored trials have trained on files that --train-data leaves out"):
        OptimizationDriver.search([*flags, "--test-data", "data/test.h5"])


def write_first_rows(written, **storage):
    with h5py.File("a.h5", "w") as handle:
        features = handle.create_dataset("features", X.shape, "f4", **storage)
        if written:
            features[:written] = X[:written] * (X[:written] < 20)
        handle["labels"] = X
    write_virtual("virtual.h5", ("a.h5", 0, 40))


def count_samples(kind):
    with h5py.File("a.h5") as handle:
        data = (handle["features"], torch.zeros(40, 1)) if kind == "h5py" else kind
        return nnlo.fit(nn.Linear(1, 1), data, loss="mse", epochs=1, verbose=False)["train_samples"]


@pytest.mark.parametrize("kind", ["a.h5", "virtual.h5", "h5py"])
@pytest.mark.parametrize(("written", "storage"), [(25, {"chunks": (10, 1), "compression": "gzip"}), (0, {})])
def test_features_that_end_unwritten_are_refused(kind, written, storage):
    write_first_rows(written, **storage)
    with pytest.raises(DataError, match=r"'features' of shape \(40, 1\) has rows that were never written.*fillvalue"):
        count_samples(kind)


def write_without(columns):
    """Features of which these columns of the rows 10 to 19 were never written."""
    with h5py.File("a.h5", "w") as handle:
        features = handle.create_dataset("features", (40, 2), "f4", chunks=(10, 1))
        for chunk in features.iter_chunks():
            if chunk[0].start != 10 or chunk[1].start not in columns:
                features[chunk] = 1
        handle["labels"] = X
    with h5py.File("virtual.h5", "w") as handle:
        layout = h5py.VirtualLayout((40, 2), "f4")
        source = h5py.VirtualSource("a.h5", "features", (40, 2))
        layout[:20], layout[20:] = source[20:], source[:20]
        handle.create_virtual_dataset("features", layout)
        handle["labels"] = X


def fit_two_columns(kind, **options):
    with h5py.File("a.h5") as handle:
        data = (handle["features"], X) if kind == "h5py" else kind
        return nnlo.fit(nn.Linear(2, 1), data, loss="mse", epochs=1, verbose=False, **options)


@pytest.mark.parametrize("kind", ["a.h5", "virtual.h5", "h5py"])
def test_features_with_empty_rows_in_the_middle_are_refused(kind):
    write_without([0, 1])
    with pytest.raises(DataError, match=r"has rows that were never written.*fillvalue"):
        fit_two_columns(kind, comm=VirtualWorld(4))


@pytest.mark.parametrize("kind", ["a.h5", "virtual.h5", "h5py"])
def test_sparse_features_are_trained_on(kind):
    write_without([1])
    assert fit_two_columns(kind)["train_samples"] == 40


def test_a_subclass_may_skip_empty_rows():
    class Skipping(nnlo.H5Data):
        def load_data(self, file):
            x, y = super().load_data(file)
            return x[x.any(axis=1)], y[x.any(axis=1)]

    write_without([0, 1])
    reader = Skipping(10)
    reader.set_file_names(["a.h5"])
    assert fit_two_columns(reader)["train_samples"] == 30


@pytest.mark.parametrize("kind", ["a.h5", "virtual.h5", "h5py"])
@pytest.mark.parametrize(
    ("written", "storage"),
    [(20, {"chunks": (10, 1), "fillvalue": 0}), (40, {"chunks": (7, 1), "compression": "gzip"}), (40, {})],
)
def test_zeros_that_are_meant_are_trained_on(kind, written, storage):
    write_first_rows(written, **storage)
    assert count_samples(kind) == 40


def test_a_search_that_validates_on_its_training_files_is_refused_before_its_trials():
    line = r"^\S*val.data\S* has \S*val.h5, which is trained on"
    with pytest.raises(DataError, match=line):
        nnlo.search(lambda: nn.Linear(1, 1), {"lr": [0.1, 0.2]}, "data/val.h5", "data/val.h5", loss="mse", output="out")
    with Path("net.py").open("a") as file:
        file.write("get_model.parameter_range = {'lr': [0.1, 0.2]}\n")
    flags = "--model net.py --loss mse --train-data data/val.h5 --val-data data/val.h5 --output out"
    with pytest.raises(DataError, match=line):
        OptimizationDriver.search(flags.split())
    assert not Path("out").exists()
