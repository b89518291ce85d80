"""Keras over real mpirun: the example, whose file imports Keras first."""

from __future__ import annotations

import importlib.util
import json
from pathlib import Path

import pytest

from nnlo.data.prepare import prepare
from nnlo.optimize.journal import read_trial_journal
from tests.mpi.launch import launch

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not importlib.util.find_spec("keras"), reason="no Keras")]

MODEL = ["--model", str(Path(__file__).parents[2] / "examples" / "example_mnist.py")]
MODEL_FILE = """
import numpy as np

def get_model(name="a"):
    import keras
    model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1, use_bias=False, kernel_initializer="zeros")])
    model.compile(keras.optimizers.SGD(0.1), "mse")
    return model

get_model.parameter_range = {"name": ["a", "b"]}
ones = np.ones((4, 1), "float32")
get_datasets = lambda: ((ones, ones), (ones, ones))
"""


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


def test_all_ranks_of_a_search_take_the_optimizer_that_rank_0_has_found(tmp_path, env):
    """Adam would refuse the momentum. A step of SGD from 0 leads to 0.2, where the loss is 0.64."""
    (tmp_path / "net.py").write_text(MODEL_FILE)
    line = "OptimizationDriver --model net.py --momentum 0.5 --block-size 2 --epochs 1 --num-iterations 1"
    result = launch(3, line.split(), cwd=tmp_path, env=env, timeout=150)
    assert result.code == 0, result
    (trial,) = read_trial_journal(tmp_path / "net_search").trials
    assert trial.figure == pytest.approx(0.64)


@pytest.mark.sweep
def test_a_search_with_folds_goes_on(tmp_path, env):
    flags = "--block-size 2 --n-fold 2 --epochs 1 --checkpoint saved"
    line = ["OptimizationDriver", *MODEL, *flags.split()]
    for trials, more in ((1, []), (2, ["--opt-restore"])):
        result = launch(3, [*line, "--num-iterations", str(trials), *more], cwd=tmp_path, env=env, timeout=150)
        assert result.code == 0 and f"best of {trials} trial" in result.stdout, result
