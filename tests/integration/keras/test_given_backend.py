"""A given KERAS_BACKEND: the code of a model file gets torch, and the script gets its value back."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

import nnlo
from drivers import TrainingDriver
from nnlo.errors import OptionsError

TORCH_FILE = """
import os, torch

def check():
    assert os.environ["KERAS_BACKEND"] == "torch"

class Rows(torch.utils.data.Dataset):
    def __len__(self):
        return 8

    def __getitem__(self, index):
        check()
        return torch.zeros(2), index % 2

def get_model():
    check()
    return torch.nn.Linear(2, 2)

def get_datasets():
    check()
    return torch.utils.data.DataLoader(Rows(), batch_size=4, num_workers=1), Rows()

def training_step(model, batch):
    check()
    return model(batch[0]).sum()

check()
"""

KERAS_FILE = """
def get_model():
    import keras

    return keras.Sequential([keras.Input((2,)), keras.layers.Dense(2)])
"""


@pytest.fixture(autouse=True)
def given(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("KERAS_BACKEND", "jax")
    monkeypatch.chdir(tmp_path)
    Path("net.py").write_text(TORCH_FILE)


def test_a_driver_gives_it_back() -> None:
    with pytest.raises(SystemExit) as ending:
        TrainingDriver.main(["--model", "net.py", "--epochs", "1"])
    assert not ending.value.code
    assert os.environ["KERAS_BACKEND"] == "jax"


def test_a_manager_gives_it_back() -> None:
    builder = nnlo.ModelPytorch(None, "net.py")
    loader, _ = builder.source.datasets
    assert os.environ["KERAS_BACKEND"] == "jax"
    nnlo.MPIManager(None, loader, nnlo.Algo("sgd"), builder, 1, None, None).train()
    assert os.environ["KERAS_BACKEND"] == "jax"


def test_a_file_that_fails_gives_it_back() -> None:
    Path("broken.py").write_text("1 / 0")
    with pytest.raises(OptionsError, match="division"):
        nnlo.ModelPytorch(None, "broken.py")
    assert os.environ["KERAS_BACKEND"] == "jax"


def test_an_unset_variable_stays_unset(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("KERAS_BACKEND")
    nnlo.ModelPytorch(None, "net.py").build_model()
    assert "KERAS_BACKEND" not in os.environ


@pytest.mark.sweep
@pytest.mark.slow
def test_a_late_import_of_keras_gets_torch_and_so_do_child_processes() -> None:
    Path("late.py").write_text(KERAS_FILE)
    program = "import nnlo, os; nnlo.ModelPytorch(None, 'late.py').build_model(); os.system('echo $KERAS_BACKEND')"
    result = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=200)
    assert result.stdout.split() == ["torch"], result.stderr
