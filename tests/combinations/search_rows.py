"""Runs the search of a row of `search_table`, and compares its trials with calls of `nnlo.fit`."""

from __future__ import annotations

import io
import itertools
import json
import os
import runpy
import signal
from contextlib import ExitStack, contextmanager, redirect_stderr, redirect_stdout
from pathlib import Path
from statistics import fmean
from types import SimpleNamespace
from unittest import mock

import numpy as np
import pytest
import torch

import nnlo
from nnlo.data.fold import Fold
from nnlo.drivers import OptimizationDriver
from nnlo.errors import Preempted
from nnlo.optimize.files import TEST_FILE
from nnlo.optimize.journal import read_trial_journal
from nnlo.optimize.training.callbacks import FoldProgressCallback, ReportingCallback
from nnlo.optimize.training.cross_validation import file_folds
from nnlo.options import flag_of
from tests.support.driving import write_h5
from tests.support.jobs import meet

#: The ranks of every row that has more than one process.
RANKS = 4
TRIALS = 4
FOLDS = 2
EPOCHS = 4
BATCH = 24
SEED = 3
FOLDER = Path("search")
#: The number of samples in each file.
FILES = {"a": 24, "b": 18, "val": 21, "test": 15}
#: Some rates reach this validation loss within the epochs, and some do not.
TARGET = 0.9

_LAYOUTS = {
    "one_process": {},
    "single_ranks": {"block_size": 1},
    "server": {"block_size": RANKS - 1, "synchronous": True},
    "asynchronous_server": {"block_size": RANKS - 1, "mode": "downpour"},
    "split_batches": {"block_size": RANKS - 1, "split_batches": True},
}
_METHODS = {
    "grid": {"hyper_opt": "grid", "grid_points": 2},
    "genetic": {"hyper_opt": "genetic", "ga_populations": 2, "num_iterations": TRIALS // 2},
    **{name: {"hyper_opt": "optuna", "optuna_sampler": name} for name in ("tpe", "cmaes", "nsga2")},
}
_PRUNERS = {"asha": "asha:reduction=2,grace=1", "hyperband": "hyperband:reduction=2"}

_TORCH_MODEL = """
import torch
from torch import nn

def get_model(width=4):
    torch.manual_seed(1)
    return nn.Sequential(nn.Linear(4, width), nn.Tanh(), nn.Linear(width, 3))
"""
_KERAS_MODEL = """
import keras

def get_model(width=4):
    hidden = keras.layers.Dense(width, "tanh", kernel_initializer=keras.initializers.GlorotUniform(1))
    last = keras.layers.Dense(3, kernel_initializer=keras.initializers.GlorotUniform(2))
    model = keras.Sequential([%shidden, last])
    model.compile(keras.optimizers.SGD(momentum=0.5), keras.losses.SparseCategoricalCrossentropy(from_logits=True))
    return model
"""
_MODELS = {
    "torch": _TORCH_MODEL,
    "keras": _KERAS_MODEL % "keras.Input((4,)), ",
    "keras_without_input": _KERAS_MODEL % "",
}
_SPACE = """
get_model.parameter_range = {"width": (3, 6), "lr": (0.01, 0.2, "log")}
"""
_DATASETS = {
    "get_datasets": """
from tests.combinations.search_rows import make_samples

def get_datasets():
    return make_samples("a"), make_samples("val")
""",
    "subclass": """
from tests.combinations.search_rows import BATCH, Archives

def get_datasets():
    return Archives(batch_size=BATCH)
""",
}


class Archives(nnlo.Data):
    def load_data(self, path):
        with np.load(path) as archive:
            return archive["x"], archive["y"]


def make_samples(name):
    features = np.random.default_rng(FILES[name]).normal(size=(FILES[name], 4)).astype("float32")
    return features, features[:, :3].argmax(1)


def write_inputs(row):
    """Write the model file, the data and their lists into the current folder."""
    row = SimpleNamespace(**row)
    Path("net.py").write_text(_MODELS[row.model] + _SPACE + _DATASETS.get(row.data, ""))
    for name in FILES:
        features, labels = make_samples(name)
        write_h5(f"{name}.h5", features=features, labels=labels)
        np.savez(f"{name}.npz", x=features, y=labels)
    for name, parts in {"train": ["a", "b"], "val": ["val"], "test": ["test"]}.items():
        Path(f"{name}.list").write_text("\n".join(_list_files(row, parts)))


def _list_files(row, names):
    return [f"{name}.npz" if row.data == "subclass" else f"{name}.h5" for name in names]


def _open_data(row, names):
    """The files of these names, as an argument of a Python call."""
    if row.data == "get_datasets":
        return make_samples(names[0])
    if row.data != "subclass":
        return _list_files(row, names)
    data = Archives(batch_size=BATCH)
    data.set_file_names(_list_files(row, names))
    return data


def _open_sets(row):
    return _open_data(row, ["a", "b"]), None if row.data == "train_split" else _open_data(row, ["val"])


def _training_options(row):
    """The options that the search and the single trainings have in common."""
    options = {"epochs": EPOCHS, "seed": SEED, **_LAYOUTS[row.ranks]}
    options.pop("block_size", None)
    if row.data != "subclass":
        options["batch"] = BATCH
    if row.data == "train_split":
        options["train_split"] = 0.7
    if row.stops_early:
        options |= {"early_stopping": "val_loss,<,1", "min_delta": 0.05}
    if row.target == "metric":
        options["target_metric"] = f"val_loss,<,{TARGET}"
    if row.validation_freq > 1:
        options["validation_freq"] = row.validation_freq
    return options


def _search_options(row):
    options = _training_options(row) | _LAYOUTS[row.ranks] | {"num_iterations": TRIALS}
    options |= _METHODS.get(row.method, {"hyper_opt": row.method})
    options["pruner"] = _PRUNERS.get(row.pruner, row.pruner)
    if row.folds != "none":
        options |= {"n_fold": FOLDS, "fold_by": row.folds}
    if row.target == "objective":
        options["target_objective"] = TARGET
    if row.resumes:
        options |= {"checkpoint": FOLDER, "opt_restore": True}
    return options


# The search.


def run_driver(row):
    """The exit code of OptimizationDriver for a row, and what this rank has written to stderr."""
    row = SimpleNamespace(**row)
    options = {"model": "net.py", **_search_options(row)}
    if row.data != "get_datasets":
        options["train_data"] = "train.list"
    if row.data in ("lists", "subclass"):
        options["val_data"] = "val.list"
    if row.tests:
        options["test_data"] = "test.list"
    words = [flag_of(name) if value is True else f"{flag_of(name)}={value}" for name, value in options.items()]
    with redirect_stdout(io.StringIO()), redirect_stderr(io.StringIO()) as errors, pytest.raises(SystemExit) as end:
        OptimizationDriver.main(words)
    return end.value.code, errors.getvalue()


def call_search(row, comm):
    """The result of `nnlo.search` for a row."""
    row = SimpleNamespace(**row)
    build = _load_builder()
    return nnlo.search(build, build.parameter_range, *_open_sets(row), comm=comm, verbose=False, **_search_options(row))


def _load_builder():
    return runpy.run_path("net.py")["get_model"]


@contextmanager
def _signal_after(epochs):
    """A context in which a rank gets a signal when it has led so many epochs of trials."""
    counter = itertools.count(1)

    def with_signal(hook):
        def on_epoch_end(*arguments):
            if next(counter) == epochs:
                os.kill(os.getpid(), signal.SIGUSR1)
            return hook(*arguments)

        return on_epoch_end

    with ExitStack() as stack:
        for kind in (ReportingCallback, FoldProgressCallback):
            stack.enter_context(mock.patch.object(kind, "on_epoch_end", with_signal(kind.on_epoch_end)))
        yield


def _begin_search(row, comm):
    """Interrupt the search within a training: after the first, unless a rank may lead too few epochs for that."""
    may_be_short = row["target"] != "none" or row["ranks"] == "single_ranks"
    with _signal_after(1 if may_be_short else EPOCHS + 1):
        if row["interface"] == "driver":
            code, errors = run_driver(row)
            assert code == Preempted.exit_code, errors
        else:
            with pytest.raises(Preempted):
                call_search(row, comm)


def _finish_search(row, comm):
    """The trials as `SearchResult.trials` has them, and the number and test loss of the winner if there is a test."""
    if row["interface"] == "python":
        result = call_search(row, comm)
        if not row["tests"]:
            return result.trials, None
        test_data = _open_data(SimpleNamespace(**row), ["test"])
        return result.trials, (
            result.best_trials[0]["trial"],
            nnlo.evaluate(result.best_model, test_data, comm=comm)["loss"],
        )
    code, errors = run_driver(row)
    assert code == 0, errors
    if comm is not None:
        meet(comm)  # until rank 0 has written its files
    folder = FOLDER if row["resumes"] else Path("net_search")
    trials = [
        {
            "trial": one.number,
            "status": str(one.status),
            "value": one.figure,
            "epochs": one.epochs,
            "reason": one.reason,
        }
        | one.parameters
        for one in read_trial_journal(folder).trials
    ]
    if not row["tests"]:
        return trials, None
    test = json.loads((folder / TEST_FILE).read_text())
    return trials, (test["trial"], test["test"]["loss"])


# The same trainings.


def _list_folds(row):
    """The data and the further options of each training of a trial."""
    if row.folds == "none":
        return [(_open_sets(row), {})]
    has_own_reader = row.data == "subclass" and row.interface == "python"  # such validation data join no fold
    names = ["a", "b"] if has_own_reader else ["a", "b", "val"]
    if row.folds == "files":
        folds = file_folds(names, FOLDS, SEED)
        return [((_open_data(row, fold.train_files), _open_data(row, fold.val_files)), {}) for fold in folds]
    return [((_open_data(row, names), None), {"train_split": Fold(number, FOLDS)}) for number in range(FOLDS)]


def _fit(row, trial, data, options, comm):
    """The model after a training with a trial's parameters, and its validation losses by epoch."""
    model = _load_builder()(trial["width"])
    history = nnlo.fit(model, *data, lr=trial["lr"], comm=comm, verbose=False, **_training_options(row) | options)
    return model, {epoch: entry["val_loss"] for epoch, entry in enumerate(history["epochs"], 1) if "val_loss" in entry}


def _find_ranked_epoch(row, losses):
    return min(losses, key=losses.get) if row.stops_early else max(losses)


def _compare_trial(row, trial, test_loss, comm):
    """Returns what the trial has and what the trainings give, with the loss on the test data if that is not None."""
    folds = _list_folds(row)
    if row.target == "objective" and row.folds == "none" and trial["value"] <= TARGET:  # which has ended the trial
        folds = [(data, options | {"epochs": trial["epochs"]}) for data, options in folds]
    curves = [_fit(row, trial, data, options, comm)[1] for data, options in folds]
    found = {"value": trial["value"], "epochs": trial["epochs"]}
    expected = {
        "value": fmean(losses[_find_ranked_epoch(row, losses)] for losses in curves),
        "epochs": min(map(max, curves)),
    }
    if test_loss is not None:
        data, options = folds[0]
        model, _ = _fit(row, trial, data, options | {"epochs": _find_ranked_epoch(row, curves[0])}, comm)
        features, labels = map(torch.from_numpy, make_samples("test"))
        found["test"] = test_loss
        expected["test"] = torch.nn.functional.cross_entropy(model(features), labels).item()
    return found, expected


def check_row(row, comm=None):
    """Run a row's search in the folder of `write_inputs`, and check its trials. All ranks of `comm` call this."""
    if row["resumes"]:
        _begin_search(row, comm)
    trials, test = _finish_search(row, comm)
    row = SimpleNamespace(**row)
    statuses = {trial["status"] for trial in trials}
    if row.target == "objective" and len(trials) < TRIALS:
        assert min(trial["value"] for trial in trials if trial["value"] is not None) <= TARGET, trials
    else:
        assert len(trials) == TRIALS, trials
    is_cut_short = row.pruner != "none" or row.target == "objective"
    assert {"done"} <= statuses <= ({"done", "pruned", "resting"} if is_cut_short else {"done"}), trials
    test_losses = dict([test]) if test else {}
    assert all(map(np.isfinite, test_losses.values()))
    if row.ranks == "asynchronous_server":
        return

    complete = [trial for trial in trials if trial["status"] == "done"]
    with _ranks_of_a_training(row, comm) as (ranks, share):
        pairs = [_compare_trial(row, trial, test_losses.get(trial["trial"]), ranks) for trial in complete[share]]
    for found, expected in pairs:
        assert found == pytest.approx(expected, rel=1e-4), (found, expected, trials)


@contextmanager
def _ranks_of_a_training(row, comm):
    """Yields the communicator on which this rank repeats trials, and which of them."""
    if comm is None:
        yield None, slice(None)
        return
    if row.ranks == "server":
        ranks = comm.Split(comm.rank > 0)
        yield ranks, slice(None if comm.rank else 0)
    else:  # split batches take the steps of one process
        ranks = comm.Split(comm.rank)
        yield ranks, slice(comm.rank, None, comm.size)
    meet(comm)
    ranks.Free()
