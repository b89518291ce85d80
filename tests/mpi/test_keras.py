"""Keras over real mpirun: the example, whose file imports Keras first."""

from __future__ import annotations

import importlib.util
import json
from pathlib import Path

import pytest

from nnlo.data.prepare import prepare
from tests.mpi.launch import launch

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not importlib.util.find_spec("keras"), reason="no Keras")]

MODEL = ["--model", str(Path(__file__).parents[2] / "examples" / "example_mnist.py")]


@pytest.fixture
def env(tmp_path):
    prepare("digits", tmp_path / "data")
    return {"NNLO_DATA": str(tmp_path / "data"), "KERAS_BACKEND": "tensorflow"}


def test_a_team_trains_it_to_a_target(tmp_path, env):
    flags = "--n-processes 2 --early val_loss,~<,4 --target-metric val_acc,>,0.8 --epochs 20 --trial-name t"
    result = launch(3, ["TrainingDriver", *MODEL, *flags.split()], cwd=tmp_path, env=env, timeout=150)
    assert result.code == 0, result
    history = json.loads((tmp_path / "example_mnist_t_history.json").read_text())
    assert history["epochs"][-1]["val_acc"] > 0.8 and "val_acc" in history["stop_reason"]
    assert (tmp_path / "example_mnist_t_model.keras").is_file()


def test_a_search_with_folds_goes_on(tmp_path, env):
    flags = "--block-size 2 --n-fold 2 --epochs 1 --checkpoint saved"
    line = ["OptimizationDriver", *MODEL, *flags.split()]
    for trials, more in ((1, []), (2, ["--opt-restore"])):
        result = launch(3, [*line, "--num-iterations", str(trials), *more], cwd=tmp_path, env=env, timeout=150)
        assert result.code == 0 and f"best of {trials} trial" in result.stdout, result
