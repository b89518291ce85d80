"""The size of the batches in which an experiment validates files."""

import json
from pathlib import Path

import h5py
import pytest
import torch

from nnlo.drivers import ExperimentDriver
from tests.support.experiments import drive, results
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
        inputs = {"model": "model.py", "train_data": "data.h5", "val_data": "data.h5"}
        settings = {"workers": 1, "loss": SIZE, "epochs": 1, "val_batch": 11, **inputs, **further}
        Path("some.yaml").write_text(json.dumps({"experiment": settings, "runs": [{"name": "a"}, {"name": "b"}]}))
        code, _, printed = drive(ExperimentDriver, capsys, "some.yaml", "--virtual", "--processes", "1")
        assert code == 0, printed
        return [points[-1]["val_loss"] for points in results(Path("experiments")).values()]

    return run


def test_a_metric_function_keeps_the_large_batches(run_experiment):
    assert run_experiment(metrics=SIZE) == [33, 33]


@pytest.mark.parametrize(("is_of_0_9_0", "expected"), [(True, 33), (False, 11)])
def test_a_folder_keeps_the_batches_of_the_release_that_began_it(run_experiment, is_of_0_9_0, expected):
    assert run_experiment() == [11, 11]
    (folder,) = Path("experiments").iterdir()
    if is_of_0_9_0:
        (folder / "versions.json").write_text(json.dumps({"python": "3.11.2", "torch": "2.13.0+cpu"}))
    for _ in range(2):  # the first continuation rewrites that file
        (folder / "runs" / "b.json").unlink()
        assert run_experiment() == [11, expected]
