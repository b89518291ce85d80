"""A search with stratified folds validates on the shares of the classes that scikit-learn's folds have."""

import json
from pathlib import Path

import h5py
import numpy as np
import pytest
import torch
from sklearn.model_selection import StratifiedKFold
from torch import nn

import nnlo
from nnlo.errors import NnloError, OptionsError
from tests.mpi.bodies import bodies_test
from tests.support.rank_files import on_rank_0, shared_folder

test = bodies_test(ranks=(1, 5), seconds=120, others=())

CLASSES = np.repeat([1, 0, 2], [4, 39, 7])
FEATURES = np.random.default_rng(0).normal(size=(50, 2)).astype(np.float32)
FOLDS = 3


def encode_counts(outputs, labels):
    """The samples of the three classes, as the digits of one number."""
    labels = np.asarray(labels)
    classes = labels.argmax(1) if labels.ndim == 2 else labels
    return float(np.bincount(classes, minlength=3) @ [100, 10, 1])


def search(comm, data, **options):
    options = {"n_fold": FOLDS, "fold_by": "stratified", "epochs": 1, "trials": 1, "verbose": False} | options
    if comm.size > 1:
        options["block_size"] = 4
    return nnlo.search(lambda: nn.Linear(2, 3), {"lr": [0.1]}, data, comm=comm, **options)


def write_files(paths, labels):
    for path, rows in zip(paths, (slice(0, 20), slice(20, 50)), strict=True):
        with h5py.File(path, "w") as file:
            file["features"] = FEATURES[rows]
            file["labels"] = labels[rows]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("case", ["files_index", "files_onehot", "arrays_onehot", "dataset_index"])
def body_each_fold_has_the_shares_of_scikit_learn(comm, case):
    kind, form = case.split("_")
    labels = CLASSES if form == "index" else np.eye(3, dtype=np.float32)[CLASSES]
    with shared_folder(comm) as folder:
        paths = [f"{folder}/{name}.h5" for name in "ab"]
        on_rank_0(comm, lambda: write_files(paths, labels))
        samples = list(zip(torch.tensor(FEATURES), torch.tensor(labels), strict=True))
        data = {"files": paths, "arrays": (FEATURES, labels), "dataset": torch.utils.data.Subset(samples, range(50))}
        metrics = {"counts": nnlo.model.WholeSetMetric(encode_counts)}
        search(comm, data[kind], metrics=metrics, figure_of_merit="val_counts,max", output=f"{folder}/search")
        comm.Barrier()
        lines = map(json.loads, next(Path(folder).rglob("trials.jsonl")).read_text().splitlines())
        found = next(line["folds"] for line in lines if line.get("folds"))
    wanted = [encode_counts(None, CLASSES[rows]) for _, rows in StratifiedKFold(FOLDS).split(FEATURES, CLASSES)]
    assert found == wanted


def body_labels_that_are_no_classes_are_refused(comm):
    with pytest.raises(NnloError, match="fold_by='stratified' takes classes, and the labels are float32"):
        search(comm, (FEATURES, FEATURES[:, [0, 1, 1]]), loss="mse")


def body_it_needs_folds(comm):
    with pytest.raises(OptionsError, match="fold_by='stratified' has no effect without folds: add"):
        search(comm, (FEATURES, CLASSES), n_fold=1, train_split=0.8)


@pytest.mark.sampled(1)
def body_a_fold_without_a_finite_value_is_named(comm):
    metrics = {"rare": nnlo.model.WholeSetMetric(lambda outputs, labels: 1.0 if (labels == 1).any() else np.nan)}
    with pytest.raises(NnloError, match=r"its val_rare is not finite in fold 4: .* give fold_by='stratified'"):
        search(comm, (FEATURES, CLASSES), n_fold=5, metrics=metrics, figure_of_merit="val_rare,max")
