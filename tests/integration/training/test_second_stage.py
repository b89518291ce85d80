"""A training from trained weights holds out the rows that they have not seen, or is refused."""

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
from nnlo.errors import OptionsError
from nnlo.model.weight_files import PROVENANCE_KEY
from nnlo.tensors.structure import list_arrays

OPTIONS = {"epochs": 1, "split_batches": True, "verbose": False}
FILES = ["0.h5", "1.h5", "2.h5"]


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("nnlo.storage.io.weights._TRAINED", {})
    for number in range(6):
        write_file(f"{number}.h5", make_rows(number, count=50 + 3 * number))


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
    """The rows that were trained on, and those that were validated on."""
    rows = {True: set(), False: set()}

    class Watch(nnlo.Callback):
        def on_train_begin(self, logs):
            for seen in rows.values():
                seen.clear()  # the set-up tries the step

    def step(model, batch):
        rows[model.training].update(batch[0][:, 0].tolist())
        return nn.functional.cross_entropy(model(batch[0]), batch[1])

    history = nnlo.fit(model or build(), data, step=step, callbacks=[Watch()], **OPTIONS | options)
    assert not [text for text in history.get("warnings", []) if "trained on" in text]
    return rows[True], rows[False]


def find_weights(folder="first"):
    return next(Path(folder).glob("*weights.pt"))


SPLIT = {"train_split": 0.8, "seed": 3}


def assert_keeps(first, second):
    """No row has changed its side, and both runs have validated."""
    assert first[1] and second[1]
    assert not first[0] & second[1]
    assert not first[1] & second[0]


@pytest.mark.sampled(3)
@pytest.mark.parametrize("classes", [None, "0-2"])
@pytest.mark.parametrize("files", [["3.h5", *FILES], FILES, FILES[1:], FILES[::-1], ["2.h5", "0.h5", "2.h5"]])
def test_other_lists_and_seeds_keep_the_rows(files, classes):
    first = fit(FILES, output="first", classes=classes, **SPLIT)
    second = fit(files, weights=find_weights(), train_split=0.8, seed=4, classes=classes)
    assert_keeps(first, second)
    assert len(second[1]) / len(second[0] | second[1]) == pytest.approx(0.2, abs=0.02)


@pytest.mark.parametrize("kind", [tuple, lambda rows: torch.utils.data.StackDataset(*rows)])
def test_a_dataset_keeps_its_rows(kind):
    data = kind(make_rows(0))
    first = fit(data, output="first", **SPLIT)
    assert fit(data, weights=find_weights(), train_split=0.8, seed=4) == first
    with pytest.raises(OptionsError, match=r"give train_split=0\.8"):
        fit(data, weights=find_weights(), train_split=0.6)
    with pytest.raises(OptionsError, match="the 50 rows of that training"):
        fit(kind(make_rows(0, count=70)), weights=find_weights(), **SPLIT)
    assert fit(kind(make_rows(1, count=70)), weights=find_weights(), **SPLIT)[1]


def test_later_fits_tell_datasets_of_one_length_apart():
    model = build()
    first, second = (list(zip(*make_rows(number), strict=True)) for number in range(2))
    second = [(x, (y + 1) % 4) for x, y in second]  # with the same labels, it may be the first under another transform
    fit(first, model, train_split=0.9)
    assert fit(second, model, **SPLIT) == fit(second, model, **SPLIT)
    relabelled = [(x, 3 - y) for x, y in first]
    transformed = [(2 * x + 1, y) for x, y in first]
    for same in (first, relabelled, transformed, make_rows(0)):
        with pytest.raises(OptionsError, match="with another split"):
            fit(same, copy.deepcopy(model), **SPLIT)
    with pytest.raises(OptionsError, match=r"give train_split=0\.8"):
        fit(second, model, train_split=0.9)


def test_a_later_fit_of_the_model_keeps_the_rows():
    model = build()
    first = fit(FILES, model, **SPLIT)
    assert_keeps(first, fit(["3.h5", *FILES[::-1]], copy.deepcopy(model), train_split=0.8, seed=4))
    model.reset_parameters()
    assert fit(FILES, model, train_split=0.8, seed=4) != first


def test_a_chain_remembers_files_that_a_run_leaves_out():
    first = fit(FILES, output="first", **SPLIT)
    fit(["3.h5"], weights=find_weights(), output="second", seed=4)
    third = fit(["4.h5", *FILES[::-1]], weights=find_weights("second"), output="third", train_split=0.8, seed=5)
    assert_keeps(first, third)
    assert_keeps(third, fit(["5.h5", "1.h5", "4.h5"], weights=find_weights("third"), train_split=0.8))
    with pytest.raises(OptionsError, match="all rows"):
        fit(["3.h5", *FILES], weights=find_weights("third"), **SPLIT)


def test_rows_are_not_held_out_again_once_they_were_trained_on():
    fit(FILES, output="first", **SPLIT)
    fit(FILES[:1], weights=find_weights(), output="second", seed=3)
    with pytest.raises(OptionsError, match="all rows"):
        fit(FILES, weights=find_weights("second"), **SPLIT)


def test_a_resumed_run_keeps_the_rows_of_reordered_files():
    first = fit(FILES, output="first", **SPLIT)
    second = fit(FILES[::-1], weights=find_weights(), checkpoint="cp", train_split=0.8, seed=4)
    assert first == second == fit(FILES, checkpoint="cp", restore="cp", train_split=0.8, seed=4, epochs=2)


def test_files_are_known_by_their_rows():
    first = fit(FILES, output="first", **SPLIT)
    Path("2.h5").rename("renamed.h5")
    assert_keeps(first, fit(["renamed.h5"], weights=find_weights(), **SPLIT))
    write_file("longer.h5", make_rows(0, count=80))
    with pytest.raises(OptionsError, match="the 50 rows of that training"):
        fit(["longer.h5"], weights=find_weights(), **SPLIT)
    with pytest.raises(OptionsError, match="in the same form"):
        fit(make_rows(0), weights=find_weights(), **SPLIT)


def test_other_files_of_the_same_names_are_split_freely():
    fit(FILES, output="first")
    other = Path("other", Path.cwd().name)  # as mnist/data/train.h5 and fashion/data/train.h5
    other.mkdir(parents=True)
    write_file(other / FILES[0], make_rows(10))
    assert len(fit([other / FILES[0]], weights=find_weights(), **SPLIT)[1]) == 10


def test_an_edited_file_is_known_by_its_path():
    first = fit(FILES, output="first", **SPLIT)
    x, y = make_rows(0)
    write_file(FILES[0], (x[5:], y[5:]))
    with pytest.raises(OptionsError, match="the 50 rows of that training"):
        fit(FILES[:1], weights=find_weights(), **SPLIT)
    write_file(FILES[0], (x * np.float32([1, 2]), y))
    assert_keeps(first, fit(FILES[::-1], weights=find_weights(), train_split=0.8, seed=4))


def test_rescaled_arrays_keep_their_rows():
    x, y = make_rows(0)
    first = fit((x, y), output="first", **SPLIT)
    assert fit((x * np.float32([1, 2]), y), weights=find_weights(), train_split=0.8, seed=4) == first


@pytest.mark.parametrize("kind", [tuple, lambda rows: torch.utils.data.StackDataset(*rows)])
def test_data_that_only_begin_alike_or_have_one_length_are_not_taken_for_the_same(kind):
    sets = [make_rows(number) for number in range(2)]
    for x, _ in sets:
        x[:20] = 0
    fit(kind(sets[0]), output="first")
    assert fit(kind(sets[1]), weights=find_weights(), **SPLIT)[1]
    with pytest.raises(OptionsError, match="all rows"):
        fit(kind(sets[0]), weights=find_weights(), **SPLIT)


def test_a_manager_keeps_the_rows_of_files_that_code_of_the_user_reads():
    class Own(nnlo.H5Data):
        pass

    def make_manager(files, weights=None):
        builder = nnlo.ModelPytorch(None, "mlp", weights=weights, inputs=2, classes=4)
        options = {"train_split": 0.8, "output": None if weights else "first"}
        return nnlo.MPIManager(None, Own(10), nnlo.Algo("sgd"), builder, 1, files, None, **options)

    expected = make_manager(FILES).train()["epochs"][-1]["val_loss"]
    manager = make_manager(FILES[::-1], find_weights())
    assert manager.evaluate()["val_loss"] == pytest.approx(expected)
    expected = manager.train()["epochs"][-1]["val_loss"]
    assert manager.evaluate()["val_loss"] == pytest.approx(expected)


@pytest.mark.slow
def test_all_files_of_a_long_list_keep_their_rows():
    files = [f"part{number}.h5" for number in range(40)]
    for number, name in enumerate(files):
        write_file(name, make_rows(number, count=12))
    first = fit(files, output="first", **SPLIT)
    assert fit(files[::-1], weights=find_weights(), **SPLIT) == first


def test_a_training_without_a_split_has_seen_all_rows_of_its_classes():
    fit(FILES, output="first", classes="0-1")
    with pytest.raises(OptionsError, match="all rows"):
        fit(FILES, weights=find_weights(), **SPLIT)
    assert fit(FILES, weights=find_weights(), classes="2-3", **SPLIT)[1]


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("split", "remedy"), [(0.8, "give train_split=0.8"), (None, "all rows"), (Fold(1, 3), "folds of a search")]
)
def test_weights_that_store_no_files_are_compared_by_their_samples(split, remedy):
    first = fit(FILES, output="first", train_split=split, seed=3)
    state = torch.load(find_weights())
    provenance = json.loads(state._metadata[PROVENANCE_KEY]["json"])
    provenance["split"] = {key: provenance["split"][key] for key in ("share", "seed", "held_out", "is_of_files")}
    state._metadata[PROVENANCE_KEY]["json"] = json.dumps(provenance)
    torch.save(state, "old.pt")
    with pytest.raises(OptionsError, match=remedy):
        fit(FILES, weights="old.pt", train_split=0.5, seed=4)
    if split == 0.8:
        assert fit(FILES, weights="old.pt", train_split=0.8, seed=4) == first
    assert fit(["3.h5", "4.h5", "5.h5"], weights="old.pt", train_split=0.8, seed=4)[1]


def search(data, **options):
    return nnlo.search(build, {"lr": [0.01]}, data, hyper_opt="grid", **OPTIONS, **options)


@pytest.mark.parametrize("is_dataset", [False, True])
def test_the_best_model_of_a_search_knows_its_split(is_dataset):
    data = make_rows(0)
    if is_dataset:
        data = torch.utils.data.StackDataset(*data)
    best = search(data, **SPLIT).best_model
    assert fit(data, best, train_split=0.8, seed=0) == fit(data, **SPLIT)


@pytest.mark.parametrize(
    ("searched", "options"),
    [("seed", {"train_split": 0.8}), ("width", {"train_split": 0.8}), ("seed", {"n_fold": 2})],
)
def test_all_trials_hold_out_the_same_rows(searched, options):
    batches = set()

    def build_with_own_seed(width=1):
        torch.manual_seed(width)
        return nn.Linear(2, 4)

    def validation_step(model, batch):
        if len(batch[0]) >= 10:  # the set-up tries fewer rows
            batches.add(frozenset(batch[0][:, 0].tolist()))
        return model(batch[0]).mean()

    options = {**options, "validation_step": validation_step, "val_batch": 50, "hyper_opt": "grid"}
    result = nnlo.search(build_with_own_seed, {searched: [1, 2, 3]}, make_rows(0), **OPTIONS, **options)
    assert len(result.trials) == 3
    assert len(batches) == options.get("n_fold", 1)


@pytest.mark.slow
@pytest.mark.parametrize("fold_by", [{}, {"fold_by": "stratified"}])
def test_the_weights_of_a_fold_need_new_samples(fold_by, monkeypatch):
    options = {"n_fold": 2, "output": "search", **fold_by}
    search(make_rows(0), **options)
    monkeypatch.setattr("nnlo.storage.io.weights._TRAINED", {})  # as in a new process
    best = search(make_rows(0), opt_restore=True, **options).best_model
    weights = "search/build_search/best_weights.pt"
    for start in ({"model": best}, {"weights": weights}):
        with pytest.raises(OptionsError, match=r"folds of a search.*new samples"):
            fit(make_rows(0), train_split=0.5, **start)
    assert fit(make_rows(0), weights=weights, val_data=make_rows(1))[1]


@pytest.mark.sampled(2)
@pytest.mark.parametrize("data", [FILES, make_rows(0)])
@pytest.mark.parametrize("split", [{"train_split": 0.5}, {"n_fold": 2}])
def test_a_search_that_would_score_trained_rows_is_refused_before_its_trials(data, split):
    model = build()
    nnlo.fit(model, data, output="first", **OPTIONS)
    [weights] = Path("first").glob("*_weights.pt")
    with pytest.raises(OptionsError, match=r"^`\w+`: the weights were trained on all rows"):
        search(data, weights=weights, output="search", **split)
    with pytest.raises(OptionsError, match=r"^`\w+`: the weights were trained on all rows"):
        nnlo.search(lambda: copy.deepcopy(model), {"lr": [0.01]}, data, output="search", **OPTIONS, **split)
    assert not Path("search").exists()


def test_a_search_goes_on_with_the_split_of_its_weights():
    nnlo.fit(build(), FILES, output="first", train_split=0.8, **OPTIONS)
    [weights] = Path("first").glob("*_weights.pt")
    assert search(FILES, weights=weights, train_split=0.8, seed=5).best_params == {"lr": 0.01}


def test_samples_without_labels_are_recognized():
    x = torch.from_numpy(make_rows(0)[0])

    def fit_unlabelled(**options):
        def step(model, batch):
            return model(batch[0]).square().mean()

        nnlo.fit(build(), TensorDataset(x), step=step, **OPTIONS, **options)

    fit_unlabelled(output="first")
    with pytest.raises(OptionsError, match="all rows"):
        fit_unlabelled(weights=find_weights(), **SPLIT)


def store_features(x):
    with h5py.File("features.h5", "w") as file:
        file["features"] = x
    return ["features.h5"]


def pretrain(model, data):
    def step(model, batch):
        return model(list_arrays(batch)[0]).square().mean()

    nnlo.fit(model, data, step=step, output="pretrained", overwrite=True, **OPTIONS)


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    "unlabelled",
    [
        lambda x: x,
        lambda x: (x, x),
        lambda x: TensorDataset(torch.from_numpy(x)),
        lambda x: [{"image": row} for row in x],
        store_features,
    ],
    ids=["array", "autoencoder", "dataset", "dicts", "file"],
)
def test_a_pretraining_without_labels_counts_only_for_a_job_without_labels(unlabelled):
    x, y = make_rows(0)
    model = build()
    pretrain(model, unlabelled(x))
    with pytest.raises(OptionsError, match="were trained on all rows"):
        nnlo.fit(model, unlabelled(x), step=lambda model, batch: model.weight.sum(), train_split=0.8, **OPTIONS)
    first = fit((x, y), model, train_split=0.8)
    assert fit((x, y), model, train_split=0.8, seed=5)[:2] == first[:2]
    with pytest.raises(OptionsError, match="with another split"):
        fit((x, y), model, train_split=0.6)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("key", ["label", "species"])
def test_a_pretraining_does_not_undo_a_training_on_labels(key):
    x, y = make_rows(0)
    samples = [{"image": row, key: label} for row, label in zip(x, y, strict=True)]
    for labelled in ((x, y), samples):
        model = build()
        pretrain(model, labelled)
        pretrain(model, x)
        with pytest.raises(OptionsError, match="were trained on all rows"):
            nnlo.fit(model, labelled, step=lambda model, batch: model.weight.sum(), train_split=0.8, **OPTIONS)
