"""The size of the batches in which an experiment validates files."""

import json
from pathlib import Path

import h5py
import pytest
import torch

from nnlo.drivers import ExperimentDriver
from tests.support.experiments import drive, results
from tests.support.hdf5 import copy_file
from tests.support.scored import X, Y


def size(output, labels):
    return 0 * output.sum() + torch.tensor(float(len(labels)))


SIZE = f"{__name__}:size"


@pytest.fixture
def run_experiment(tmp_path, monkeypatch, capsys):
    """A function that returns the `val_loss` of two runs, which is the size of their batches."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("nnlo.reporting.plots.style.has_matplotlib", lambda: False)
    Path("model.py").write_text("from tests.support.scored import build as get_model")
    with h5py.File("data.h5", "w") as file:
        file.update(features=X[:33], labels=Y[:33])

    def run(**further):
        inputs = {"model": "model.py", "train_data": "data.h5", "val_data": copy_file("data.h5")}
        settings = {"workers": 1, "loss": SIZE, "epochs": 1, "val_batch": 11, **inputs, **further}
        Path("some.yaml").write_text(json.dumps({"experiment": settings, "runs": [{"name": "a"}, {"name": "b"}]}))
        code, _, printed = drive(ExperimentDriver, capsys, "some.yaml", "--virtual", "--processes", "1")
        assert code == 0, printed
        return [points[-1]["val_loss"] for points in results(Path("experiments")).values()]

    return run


def test_runs_are_validated_in_batches_of_val_batch(run_experiment):
    assert run_experiment(metrics=SIZE) == [11, 11]
