"""No command touches the device before the rank has chosen it. The stand-in raises `EarlyUse` if one does."""

import sys
from pathlib import Path

import h5py
import numpy as np
import pytest
import torch

from nnlo.drivers import OptimizationDriver, TrainingDriver
from tests.mpi.launch import launch

pytestmark = [pytest.mark.standin, pytest.mark.usefixtures("model_file")]

MODEL_FILE = """
import torch

def get_model(width=2):
    with open("builds", "a") as file:
        file.write("x")
    return torch.nn.Sequential(torch.nn.Linear(3, width), torch.nn.Linear(width, 1)).to("standin")

get_model.parameter_range = {"width": [2, 3]}
get_model.defaults = {"loss": "mse", "epochs": 1, "batch": 4}
data = torch.ones(8, 3), torch.ones(8, 1)
get_datasets = lambda: (data, data)
predict_step = lambda model, features: model(features)
"""
TRAIN = ["--model", "net.py"]
SEARCH = [*TRAIN, "--num-iterations", "1", "--hyper-opt", "random"]


@pytest.fixture
def model_file(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("net.py").write_text(MODEL_FILE)


def launch_on_standin(ranks, module, words):
    """Run the `main` of a module on ranks that have the stand-in."""
    program = f"import tests.support.standin; from {module} import main; main()"
    root = {"PYTHONPATH": str(Path(__file__).parents[2])}
    return launch(ranks, [sys.executable, "-c", program, *words], env=root, cwd=Path.cwd(), timeout=100, forks=False)


def test_the_standin_notices_a_use_before_the_choice():
    from tests.support.standin.first_use import EarlyUse

    Path("net.py").write_text(f"{MODEL_FILE}torch.ones(1, device='standin')")
    with pytest.raises(EarlyUse):
        TrainingDriver.train(TRAIN)


def test_a_training_builds_its_model_once():
    TrainingDriver.train(TRAIN)
    assert Path("builds").read_text() == "x"


def test_a_prediction():
    with h5py.File("inputs.h5", "w") as file:
        file["features"] = np.ones((4, 3), np.float32)
    torch.save(torch.nn.Sequential(torch.nn.Linear(3, 2), torch.nn.Linear(2, 1)).state_dict(), "w.pt")
    TrainingDriver.train([*TRAIN, "--weights", "w.pt", "--predict", "inputs.h5"])


@pytest.mark.slow
def test_a_search_in_one_process():
    OptimizationDriver.search(SEARCH)


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("driver", "words"), [("TrainingDriver", TRAIN), ("OptimizationDriver", [*SEARCH, "--block-size=1"])]
)
def test_drivers_on_two_ranks(driver, words):
    result = launch_on_standin(2, f"nnlo.drivers.{driver}", words)
    assert result.code == 0, result
    assert Path("builds").read_text() == "xx"


@pytest.mark.slow
def test_the_check_asks_for_no_device_before_the_script():
    Path("train.py").write_text("open('has_begun', 'w').close()")
    result = launch_on_standin(2, "nnlo.main", ["check", "--timeout", "20", "train.py"])
    assert Path("has_begun").exists(), result
    assert "EarlyUse" not in str(result)
