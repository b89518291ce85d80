"""On several ranks, `fit` tells a user who has chosen neither `split_batches` nor `mode` how it trains."""

import pytest
import torch

import nnlo
from nnlo.comm.virtual import VirtualWorld

DATA = torch.ones(32, 2), torch.ones(32, 1)
OPTIONS = {"loss": "mse", "batch": 2, "epochs": 1}


def build():
    return torch.nn.Linear(2, 1)


def read_explanations(capsys):
    return [line for line in capsys.readouterr().err.splitlines() if "by default, rank 0" in line]


@pytest.mark.parametrize(
    ("workers", "options", "updates"),
    [
        (2, {}, "asynchronous"),
        (2, {"lr": 0.001}, "synchronous"),
        (2, {"synchronous": True}, "synchronous"),
        (2, {"lr": 0.001, "synchronous": False}, "asynchronous"),
        (2, {"mode": None, "split_batches": None}, "asynchronous"),
        (8, {}, "synchronous"),
    ],
)
def test_one_line_says_how_the_weights_were_updated(workers, options, updates, capsys):
    history = nnlo.fit(build(), DATA, comm=VirtualWorld(1 + workers), **OPTIONS, **options)
    (line,) = read_explanations(capsys)
    assert f"{workers} workers each take batches of their own, and updates are {updates}; " in line
    assert "give split_batches=True" in line
    assert (history["epochs"][-1]["staleness"]["max"] > 0) == (updates == "asynchronous")


def test_two_ranks_have_only_one_worker(capsys):
    nnlo.fit(build(), DATA, comm=VirtualWorld(2), **OPTIONS)
    (line,) = read_explanations(capsys)
    assert "only one worker computes gradients" in line


@pytest.mark.parametrize(
    "options", [{"split_batches": True}, {"split_batches": False}, {"mode": "downpour"}, {"verbose": False}]
)
def test_a_user_who_has_chosen_is_not_told(options, capsys):
    nnlo.fit(build(), DATA, comm=VirtualWorld(3), **OPTIONS, **options)
    assert read_explanations(capsys) == []


def test_a_single_process_is_not_told(capsys):
    nnlo.fit(build(), DATA, **OPTIONS)
    assert read_explanations(capsys) == []


def test_the_trials_of_a_search_are_not_told(capsys):
    result = nnlo.search(build, {"lr": [0.01]}, DATA, DATA, trials=1, comm=VirtualWorld(3), **OPTIONS)
    assert result.best_params == {"lr": 0.01}
    assert read_explanations(capsys) == []


def test_a_fit_within_a_trial_is_not_told(capsys):
    def objective(trial):
        return nnlo.fit(build(), DATA, comm=VirtualWorld(3), **OPTIONS, **trial.params)["epochs"][-1]["loss"]

    assert nnlo.search(objective, {"lr": [0.01]}, trials=1).best_params == {"lr": 0.01}
    assert read_explanations(capsys) == []
