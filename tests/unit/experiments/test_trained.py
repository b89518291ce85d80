"""What a run keeps of its trained model: weights, the workers' figures and a test score."""

import json
from pathlib import Path

import h5py
import pytest
import torch
from safetensors.torch import load_file

from nnlo.drivers import ExperimentDriver
from nnlo.experiments.results import read_result
from tests.support.experiments import drive
from tests.support.studies import assert_test_score_of_saved_weights, write_study


@pytest.fixture(autouse=True)
def _in_scratch_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def test_weights_workers_and_test_score(capsys):
    asked = {"save_model": True, "worker_accuracy": True, "test_data": "test.h5"}
    write_study([{"name": "kept", "mode": ["downpour", "dsgd"], **asked}, {"name": "plain"}])
    code, _, err = drive(ExperimentDriver, capsys, "study.yaml", "--virtual", "--processes", "1")
    assert code == 0, err
    (folder,) = Path("experiments").iterdir()
    for stem in ("kept_mode=downpour", "kept_mode=dsgd"):
        assert_test_score_of_saved_weights(folder, stem)
        workers = read_result(folder / "runs" / f"{stem}.json").scores["workers"]
        assert len(workers) == 2 and all("acc" in metrics for metrics in workers.values())
        stored = torch.load(folder / "weights" / f"{stem}.pt")
        assert torch.equal(stored["weight"], load_file(folder / "weights" / f"{stem}.safetensors")["weight"])
    assert not list(folder.glob("weights/plain*"))
    assert "scores" not in json.loads((folder / "runs" / "plain.json").read_text())


def test_bad_test_data_are_refused_before_any_training(capsys):
    write_study([{"name": "a", "test_data": "test.h5"}])
    with h5py.File("test.h5", "a") as file:
        del file["labels"]
    code, _, err = drive(ExperimentDriver, capsys, "study.yaml", "--virtual")
    assert code == 2 and "test.h5" in err and len(err.splitlines()) == 1
    assert not Path("experiments").exists()
