"""`nnlo landscape`, and `landscape:` in an experiment, give over real MPI what they give in one process."""

from __future__ import annotations

import csv
import json
import sys
from pathlib import Path
from typing import Any

import pytest
import torch

from nnlo.cli.experiment import ExperimentArguments, run_experiment
from nnlo.data.prepare import prepare
from nnlo.landscape import analyze
from nnlo.models.mlp import get_model
from tests.mpi.launch import launch

EXPERIMENT = """
experiment:
  folder: {folder}
  model: mlp
  model_params: {{hidden: 4}}
  train_data: {data}
  val_data: {val_data}
  mode: allreduce
  epochs: 1
  landscape: {{lanczos_steps: 5, probes: 2, ascent_steps: 1, points: 3, grid: 3, snapshots_per_epoch: 2}}
runs:
  - {{name: two, workers: 2}}
"""


@pytest.mark.sampled(mpi="mpich")
def test_the_command_shares_its_work(mpi: Any, tmp_path: Path) -> None:
    data = prepare("digits", tmp_path).test_list
    models = [get_model(hidden=4) for _ in range(2)]
    files = [tmp_path / "b.pt", tmp_path / "a.pt"]
    for model, file in zip(models, files, strict=True):
        torch.save(model.state_dict(), file)
    options = {"lanczos_steps": 5, "probes": 2, "batch": 200, "points": 3, "measure": "spectrum,trace,sharpness,path"}
    words = ["--model", "mlp", "--model-params", "hidden=4", "--train-data", data, "--output", tmp_path]
    words += ["--weights", *files, *(f"--{name}={value}" for name, value in options.items())]
    result = launch(3, [sys.executable, "-m", "nnlo", "landscape", *words], mpi=mpi, timeout=120)
    assert result.code == 0, result
    shared = json.loads((tmp_path / "landscape.json").read_text())
    alone = analyze(models[0], "categorical_crossentropy", data, others=models[1:], **options)
    for name in ("loss", "eigenvalues", "trace", "sharpness", "barrier"):
        assert shared[name] == pytest.approx(alone[name], rel=1e-3, abs=1e-5)
    assert {path.name for path in tmp_path.glob("*.png")} == {"landscape_spectrum.png", "landscape_path.png"}


@pytest.mark.sweep
@pytest.mark.sampled(mpi="openmpi")
def test_an_experiment_has_the_same_columns_on_both_clocks(mpi: Any, tmp_path: Path) -> None:
    file = tmp_path / "minima.yaml"
    digits = prepare("digits", tmp_path)
    file.write_text(EXPERIMENT.format(folder=tmp_path / "real", data=digits.test_list, val_data=digits.train_list))
    result = launch(3, ["ExperimentDriver", file], mpi=mpi, timeout=120)
    assert result.code == 0, result
    run_experiment(ExperimentArguments(file=file, virtual=True, folder=tmp_path / "virtual"))
    real, virtual = (next(csv.DictReader(path.read_text().splitlines())) for path in tmp_path.glob("*/*/summary.csv"))
    for name in ("train_loss", "gap", "eigenvalue", "trace", "sharpness", "scaled_eigenvalue"):
        assert float(real[name]) == pytest.approx(float(virtual[name]), rel=1e-3, abs=1e-5)
    pictures = {path.name for path in tmp_path.glob("real/*/figures/**/*.png")}
    assert {"landscape.png", "landscape_gap.png", "two_plane.png", "two_surface.png"} <= pictures
