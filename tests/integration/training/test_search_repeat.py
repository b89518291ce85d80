"""A trial can be repeated with `fit`, and trials do not overwrite each other's files in silence."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import torch
from torch import nn

import nnlo
from nnlo.callbacks import CSVLogger

X = torch.randn(48, 4, generator=torch.Generator().manual_seed(0))
DATA = X, (X.sum(1) > 0).long()
OPTIONS = {"train_split": 0.75, "batch": 12, "epochs": 2, "split_batches": True, "verbose": False}
SPACE = {"lr": [0.1, 0.03]}


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("nnlo.optimize.files.draw", lambda *_: [])  # plots take seconds
    torch.manual_seed(3)


def build():
    torch.manual_seed(1)
    return nn.Sequential(nn.Linear(4, 8), nn.Dropout(0.3), nn.Linear(8, 2))


def repeat(trial, **options):
    return nnlo.fit(build(), DATA, lr=trial["lr"], **OPTIONS, **options)["epochs"][-1]["val_loss"]


@pytest.mark.parametrize("options", [{}, {"seed": 5}])
def test_fit_repeats_each_trial(options):
    trials = nnlo.search(build, SPACE, DATA, trials=2, hyper_opt="grid", **OPTIONS, **options).trials
    assert [trial["value"] for trial in trials] == [repeat(trial, **options) for trial in trials]


def test_a_searched_seed_outranks_that_of_build():
    options = {**OPTIONS, "train_split": None}  # which follows the search, and not the seed of a trial
    trials = nnlo.search(build, {"lr": [0.1], "seed": [6, 7]}, DATA, DATA, trials=2, hyper_opt="grid", **options).trials
    histories = [nnlo.fit(build(), DATA, DATA, lr=0.1, seed=trial["seed"], **options) for trial in trials]
    assert [trial["value"] for trial in trials] == [history["epochs"][-1]["val_loss"] for history in histories]


@pytest.mark.parametrize(("is_older", "seed"), [(False, 1), (True, 3)])
def test_a_resumed_search_keeps_its_rule_for_the_seed(is_older, seed):
    options = {"hyper_opt": "random", "checkpoint": "search", **OPTIONS}
    nnlo.search(build, SPACE, DATA, trials=1, **options)
    if is_older:
        journal = Path("search/trials.jsonl")
        first, rest = journal.read_text().split("\n", 1)
        header = json.loads(first)
        del header["search"]["seed_of_build"]
        journal.write_text(f"{json.dumps(header)}\n{rest}")
    trial = nnlo.search(build, SPACE, DATA, trials=2, opt_restore=True, **options).trials[1]
    assert trial["value"] == repeat(trial, seed=seed)


@pytest.mark.parametrize(("name", "warnings"), [("log.csv", 1), ("log{}.csv", 0)])
def test_one_warning_if_trials_write_the_same_file(name, warnings, caplog):
    def objective(trial):
        logger = CSVLogger(name.format(trial.number))
        return nnlo.fit(build(), DATA, callbacks=[logger], overwrite=True, **OPTIONS)["epochs"][-1]["val_loss"]

    nnlo.search(objective, {"x": (0.0, 1.0)}, trials=3, hyper_opt="random", verbose=False)
    assert caplog.text.count("callback CSVLogger: trials 0 and 1 both use") == caplog.text.count("both use") == warnings
