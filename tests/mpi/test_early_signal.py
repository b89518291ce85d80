"""SIGUSR1 before the first step is not lost, although MPICH has a handler that drops it."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.mpi.launch import launch
from tests.support.driving import write_h5

pytestmark = pytest.mark.slow

SCRIPT = """
import signal, sys
form, starter, output = sys.argv[1:]
if starter == "script":
    from mpi4py import MPI
import nnlo, torch
from torch.utils.data import DataLoader, TensorDataset

model = torch.nn.Linear(4, 1)
loader = DataLoader(TensorDataset(torch.ones(100, 4), torch.ones(100, 1)), 10)
options = {"output": output} if output else {}
if form == "fit":
    if nnlo.rank() == 1:
        signal.raise_signal(signal.SIGUSR1)
    nnlo.fit(model, loader, loss="mse", epochs=5, **options)
else:
    with nnlo.init(**options) as run:
        signal.raise_signal(signal.SIGUSR1)
        model, optimizer, loader = run.prepare(model, torch.optim.SGD(model.parameters(), lr=0.01), loader)
        for epoch in run.epochs(5):
            for x, y in loader:
                optimizer.zero_grad()
                run.backward(torch.nn.functional.mse_loss(model(x), y))
                optimizer.step()
print("trained to the end")
"""

MODEL_FILE = """
import os, signal, torch

if not os.path.exists("resumes"):
    signal.raise_signal(signal.SIGUSR1)

def get_model():
    return torch.nn.Linear(4, 2)
"""


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("form", "starter"), [("fit", "nnlo"), ("loop", "script")])
def test_under_mpich_a_signal_waits_for_the_training(form: str, starter: str, tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(SCRIPT)
    result = launch(2, ["train.py", form, starter, "out"], cwd=tmp_path)
    assert result.code == 85, result
    assert list(tmp_path.glob("out/*_checkpoint/000001"))


def test_a_training_that_cannot_save_ends_by_the_signal(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(SCRIPT)
    result = launch(2, ["train.py", "fit", "nnlo", ""], cwd=tmp_path)
    assert result.code != 0 and "BAD TERMINATION" in result.stdout and "trained to the end" not in result.stdout, result


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("command", "resume"),
    [
        ("TrainingDriver --trial-name a", "--restore net_a_checkpoint"),
        ("OptimizationDriver --search-space space.json --num-iterations 2 --block-size 1", "--opt-restore"),
    ],
)
def test_a_driver_stops_in_order_after_a_signal_in_the_model_file(
    command: str, resume: str, mpi: str, tmp_path: Path
) -> None:
    (tmp_path / "net.py").write_text(MODEL_FILE)
    (tmp_path / "space.json").write_text('{"lr": {"low": 0.05, "high": 0.1}}')
    write_h5(tmp_path / "d.h5", features=[[0.0, 1.0, 2.0, 3.0]] * 40, labels=[0, 1] * 20)
    words = f"{command} --model net.py --train-data d.h5 --train-split 0.5 --batch 4 --epochs 3".split()
    result = launch(2, words, mpi=mpi, cwd=tmp_path)
    assert result.code == 85 and "stopped by SIGUSR1" in result.stderr, result
    (tmp_path / "resumes").touch()
    result = launch(2, [*words, *resume.split()], mpi=mpi, cwd=tmp_path)
    assert result.code == 0, result
