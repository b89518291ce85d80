"""`--evaluate` never scores a split that changes with the seed, unless a seed is stored or given."""

from pathlib import Path

import pytest
import torch

from nnlo.drivers import TrainingDriver
from nnlo.errors import OptionsError

MODEL = """
import numpy as np, torch
from torch.utils.data import DataLoader, SubsetRandomSampler, TensorDataset, random_split

x = torch.randn(40, 4, generator=torch.Generator().manual_seed(0))
y = (x[:, 0] > 0).long()
data = TensorDataset(x, y)

def get_model():
    return torch.nn.Linear(4, 2)

def get_datasets():
    rows = np.random.permutation(40).tolist()
    return {datasets}
"""
RANDOM = {
    "random_split": "random_split(data, [30, 10])",
    "arrays": "(x[rows[:30]], y[rows[:30]]), (x[rows[30:]], y[rows[30:]])",
    "samplers": "[DataLoader(data, 5, sampler=SubsetRandomSampler(part)) for part in (rows[:30], rows[30:])]",
}
FIXED = {
    "own generator": "random_split(data, [30, 10], torch.Generator().manual_seed(1))",
    "shuffled training data": "(x[rows], y[rows]), (x[30:], y[30:])",
    "shuffled loader": "data, DataLoader(data, 5, shuffle=True)",
}


@pytest.fixture
def drive(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    torch.save(torch.nn.Linear(4, 2).state_dict(), "own.pt")

    def drive(datasets, flags):
        Path("net.py").write_text(MODEL.format(datasets=datasets))
        TrainingDriver.train(["--model", "net.py", *flags.split()])
        return capsys.readouterr().out

    return drive


@pytest.mark.parametrize(
    ("datasets", "flags"),
    [*((text, "") for text in RANDOM.values()), ("data", "--train-split 0.75")],
    ids=[*RANDOM, "--train-split"],
)
def test_a_random_split_needs_a_seed(drive, datasets, flags):
    with pytest.raises(OptionsError, match="give the --seed of their training"):
        drive(datasets, f"--evaluate own.pt {flags}")
    assert "val_loss" in drive(datasets, f"--evaluate own.pt --seed 0 {flags}")


def test_a_stored_seed_will_do(drive):
    drive(RANDOM["random_split"], "--epochs 1 --seed 5 --trial-name t")
    assert "val_loss" in drive(RANDOM["random_split"], "--evaluate net_t_weights.pt")


@pytest.mark.parametrize("name", FIXED)
def test_a_fixed_split_needs_none(drive, name):
    assert "val_loss" in drive(FIXED[name], "--evaluate own.pt")
