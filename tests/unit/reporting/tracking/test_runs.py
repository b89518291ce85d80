"""The runs that --track leaves, in W&B offline, which starts faster than a store of MLflow."""

from __future__ import annotations

import sys

import pytest

import nnlo
from nnlo.errors import OptionsError
from nnlo.reporting.tracking import client
from tests.support import loops
from tests.support.trackers import read_wandb


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("WANDB_CACHE_DIR", str(tmp_path))
    monkeypatch.setattr(client, "_WAIT_SECONDS", 200.0)  # on a busy machine
    monkeypatch.setattr(client, "_WAIT_SECONDS_IN_TROUBLE", 200.0)


def fit(**options):
    return nnlo.fit(loops.network(), loops.batches(9), step=loops.classify, epochs=2, verbose=False, **options)


def test_a_fresh_job_in_the_folder_of_an_earlier_job_gets_a_run_of_its_own(tmp_path):
    expected = {}
    for lr in (0.01, 0.02):
        history = fit(track="wandb", lr=lr, checkpoint="saved", overwrite=True)
        expected[lr] = [(entry["samples"], entry["loss"]) for entry in history["epochs"]]
    assert {run.params["optimizer.lr"]: run.curves["loss"] for run in read_wandb(tmp_path)} == expected


def test_an_unknown_tracker_is_refused():
    with pytest.raises(OptionsError, match=r"^`track`: unknown value 'comet': choose one of mlflow, wandb$"):
        fit(track="comet")


def test_a_missing_tracker_is_refused_before_training(tmp_path, monkeypatch):
    fit()  # imports all that is needed, while the path is whole
    (tmp_path / "wandb").mkdir()  # as an earlier run leaves it
    monkeypatch.delitem(sys.modules, "wandb", raising=False)
    monkeypatch.setattr(sys, "path", [str(tmp_path)])
    with pytest.raises(OptionsError, match=r"^`track` wandb needs wandb: pip install wandb, or drop the flag$"):
        fit(track="wandb", output="out")
    assert not (tmp_path / "out").exists()
