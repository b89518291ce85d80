"""A training from trained weights warns if, and only if, it validates on rows that they were trained on."""

import copy
import json
from pathlib import Path

import h5py
import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import nnlo
from nnlo.data.fold import Fold
from nnlo.model.weight_files import PROVENANCE_KEY

OPTIONS = {"epochs": 1, "split_batches": True, "verbose": False}
FILES = ["0.h5", "1.h5", "2.h5"]


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for number in range(6):
        write_file(f"{number}.h5", make_rows(number))


def make_rows(number, count=50):
    """The first column tells the rows of all numbers apart."""
    x = np.stack([np.arange(count) + 1000.0 * number, np.ones(count)], axis=1)
    return x.astype("float32") / 1024, np.arange(count) % 4


def write_file(name, rows):
    with h5py.File(name, "w") as file:
        file["features"], file["labels"] = rows


def build():
    torch.manual_seed(1)
    return nn.Linear(2, 4)


def fit(data, model=None, **options):
    """The rows that were trained on, those that were validated on, and the warnings of trained rows."""
    rows = {True: set(), False: set()}

    class Watch(nnlo.Callback):
        def on_train_begin(self, logs):
            for seen in rows.values():
                seen.clear()  # the set-up tries the step

    def step(model, batch):
        rows[model.training].update(batch[0][:, 0].tolist())
        return nn.functional.cross_entropy(model(batch[0]), batch[1])

    history = nnlo.fit(model or build(), data, step=step, callbacks=[Watch()], **OPTIONS, **options)
    warnings = [text for text in history.get("warnings", []) if "trained on" in text]
    return rows[True], rows[False], warnings


def find_weights():
    return next(Path("first").glob("*weights.pt"))


SPLIT = {"train_split": 0.8, "seed": 3}
#: For as many held-out samples and another seed, since the data might only have been rescaled.
IF_SAME = "if `weights` were trained on the same data, this run validates on trained samples: give seed=3"


@pytest.mark.parametrize(
    ("files", "options", "remedy"),
    [
        (FILES, SPLIT, None),
        ([*FILES, "3.h5"], SPLIT, None),
        (FILES[:2], SPLIT, None),
        (["3.h5", "4.h5", "5.h5"], SPLIT, None),
        (["3.h5", "4.h5"], {"train_split": 0.8}, None),
        (FILES, {"val_data": ["3.h5"]}, None),
        (FILES, {"train_split": 0.8, "seed": 4}, "give seed=3"),
        (FILES, {"train_split": 0.6, "seed": 3}, "give train_split=0.8"),
        (["3.h5", *FILES], SPLIT, "first, in the same order"),
        (FILES[1:], SPLIT, "first, in the same order"),
        (FILES[::-1], {"train_split": 0.8, "seed": 4}, "first, in the same order, with seed=3"),
    ],
)
def test_the_warning_follows_the_rows(files, options, remedy):
    trained, _, _ = fit(FILES, output="first", **SPLIT)
    _, validated, warnings = fit(files, weights=find_weights(), **options)
    assert bool(trained & validated) == bool(remedy)
    assert [remedy in text for text in warnings] == ([True] if remedy else [])


def test_files_are_known_by_their_rows():
    fit(FILES, output="first", **SPLIT)
    write_file("renamed.h5", make_rows(0, count=80))
    assert fit(["renamed.h5"], weights=find_weights(), **SPLIT)[2]
    other = Path("other", Path.cwd().name)  # as mnist/data/train.h5 and fashion/data/train.h5
    other.mkdir(parents=True)
    for number, name in enumerate(FILES):
        write_file(other / name, make_rows(10 + number))
    assert fit([other / name for name in FILES], weights=find_weights(), train_split=0.8, seed=4)[2] == [IF_SAME]


def test_an_edited_file_is_known_by_its_path():
    fit(FILES, output="first", **SPLIT)
    x, y = make_rows(0)
    write_file(FILES[0], (x[5:], y[5:]))
    [warning] = fit(FILES[:1], weights=find_weights(), **SPLIT)[2]
    assert "an earlier version of these files, so unless the data are wholly new" in warning
    write_file(FILES[0], (2 * x, y))
    [warning] = fit(FILES[:1], weights=find_weights(), train_split=0.8, seed=4)[2]
    assert "unless the data are wholly new" in warning and "give seed=3" in warning


def test_rescaled_data_with_another_seed_are_named():
    x, y = make_rows(0)
    fit((x, y), output="first", **SPLIT)
    assert fit((2 * x, y), weights=find_weights(), train_split=0.8, seed=4)[2] == [IF_SAME]


def test_data_that_only_begin_alike_or_have_one_length_are_not_taken_for_the_same():
    sets = [make_rows(number) for number in range(2)]
    for x, _ in sets:
        x[:20] = 0
    for kind in (tuple, lambda rows: torch.utils.data.StackDataset(*rows)):
        fit(kind(sets[0]), output="first", trial_name="a", overwrite=True)
        assert not fit(kind(sets[1]), weights=find_weights(), **SPLIT)[2]


def test_files_that_code_of_the_user_reads_are_known_by_their_bytes():
    class Own(nnlo.H5Data):
        pass

    def find_warnings(files, weights=None):
        builder = nnlo.ModelPytorch(None, "mlp", weights=weights, inputs=2, classes=4)
        options = {"train_split": 0.8, "output": None if weights else "first"}
        history = nnlo.MPIManager(None, Own(10), nnlo.Algo("sgd"), builder, 1, files, None, **options).train()
        return [text for text in history.get("warnings", []) if "trained on" in text]

    find_warnings(FILES)
    assert find_warnings(FILES[::-1], find_weights())
    assert not find_warnings([*FILES, "3.h5"], find_weights())


def test_names_that_a_subclass_looks_up_in_another_folder_are_other_files():
    class Rooted(nnlo.Data):
        def __init__(self, number, count, names=("part",)):
            super().__init__(10)
            self.rows = make_rows(number, count)
            self.set_file_names(list(names))

        def load_data(self, file):
            return self.rows

    fit(Rooted(0, 50), output="first", **SPLIT)
    assert not fit(Rooted(1, 80), weights=find_weights(), **SPLIT)[2]
    [warning] = fit(Rooted(1, 50), weights=find_weights(), train_split=0.6, seed=3)[2]
    assert "unless the data are wholly new" in warning
    [warning] = fit(Rooted(1, 50, ["new", "part"]), weights=find_weights(), **SPLIT)[2]
    assert "some of these names" in warning and "unless the data are wholly new" in warning


@pytest.mark.slow
def test_a_long_list_is_compared_by_some_of_its_files(monkeypatch):
    files = [f"part{number}.h5" for number in range(12)]
    for number, name in enumerate(files):
        write_file(name, make_rows(number, count=20))
    monkeypatch.setattr("nnlo.manager.evaluation.split_files._MOST_FILES", 2)
    fit(files[-1:], output="first", **SPLIT)
    assert fit(files, weights=find_weights(), **SPLIT)[2]
    assert not fit(files[-1:] + files[:-1], weights=find_weights(), **SPLIT)[2]


def test_a_training_without_a_split_has_seen_all_rows_of_its_classes():
    fit(FILES, output="first", classes="0-1")
    assert "trained without it" in fit(FILES, weights=find_weights(), **SPLIT)[2][0]
    assert not fit(FILES, weights=find_weights(), classes="2-3", **SPLIT)[2]


@pytest.mark.parametrize(
    ("split", "remedy"),
    [(0.8, "give train_split=0.8 and seed=3"), (None, "new samples"), (Fold(1, 3), "new samples")],
)
def test_weights_that_store_no_files_are_compared_by_their_samples(split, remedy):
    fit(FILES, output="first", train_split=split, seed=3)
    state = torch.load(find_weights())
    provenance = json.loads(state._metadata[PROVENANCE_KEY]["json"])
    del provenance["split"]["files"], provenance["split"]["classes"]
    state._metadata[PROVENANCE_KEY]["json"] = json.dumps(provenance)
    torch.save(state, "old.pt")
    assert remedy in fit(FILES, weights="old.pt", train_split=0.5, seed=4)[2][0]
    assert bool(fit(FILES, weights="old.pt", **SPLIT)[2]) == (split != 0.8)
    of_other_files = fit(["3.h5", "4.h5", "5.h5"], weights="old.pt", train_split=0.8, seed=4)[2]
    assert of_other_files == ([IF_SAME] if split == 0.8 else [])


def search(data, **options):
    return nnlo.search(build, {"lr": [0.01]}, data, hyper_opt="grid", **OPTIONS, **options)


@pytest.mark.parametrize("is_dataset", [False, True])
def test_the_best_model_of_a_search_knows_its_split(is_dataset):
    data = make_rows(0)
    if is_dataset:
        data = torch.utils.data.StackDataset(*data)
    best = search(data, train_split=0.8).best_model
    assert "give seed=1" in fit(data, copy.deepcopy(best), train_split=0.8, seed=0)[2][0]
    assert not fit(data, copy.deepcopy(best), train_split=0.8, seed=1)[2]
    assert not fit(make_rows(1, 60 if is_dataset else 50), copy.deepcopy(best), train_split=0.8, seed=0)[2]
    best.reset_parameters()
    assert not fit(data, best, train_split=0.8, seed=0)[2]


@pytest.mark.slow
@pytest.mark.parametrize("fold_by", [{}, {"fold_by": "stratified"}])
def test_the_weights_of_a_fold_need_new_samples(fold_by, monkeypatch):
    options = {"n_fold": 2, "output": "search", **fold_by}
    search(make_rows(0), **options)
    monkeypatch.setattr("nnlo.storage.io.weights._TRAINED", {})  # as in a new process
    best = search(make_rows(0), opt_restore=True, **options).best_model
    assert "folds of a search" in fit(make_rows(0), best, train_split=0.5)[2][0]
    weights = "search/build_search/best_weights.pt"
    assert "new samples" in fit(make_rows(0), weights=weights, train_split=0.5)[2][0]
    assert not fit(make_rows(0), weights=weights, val_data=make_rows(1))[2]


def test_samples_without_labels_are_recognized():
    x = torch.from_numpy(make_rows(0)[0])

    def fit_unlabelled(**options):
        def step(model, batch):
            return model(batch[0]).square().mean()

        history = nnlo.fit(build(), TensorDataset(x), step=step, train_split=0.8, **OPTIONS, **options)
        return [text for text in history.get("warnings", []) if "trained on" in text]

    assert not fit_unlabelled(seed=1, output="first", trial_name="a")
    [weights] = Path("first").glob("*_weights.pt")
    assert not fit_unlabelled(seed=1, weights=weights)
    assert len(fit_unlabelled(seed=2, weights=weights)) == 1
