"""Checkpoints hold frozen weights and constant buffers once, so that a script needs no seed to resume."""

import shutil
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import nnlo
from nnlo.checkpoint.constants import CONSTANTS_FILE
from nnlo.errors import OptionsError
from tests.support.loops import running

X = torch.linspace(-1, 1, 30)[:, None]
Y = torch.sin(3 * X)


class Features(nn.Module):
    def __init__(self, seed, width=8):
        super().__init__()
        torch.manual_seed(seed)
        self.register_buffer("frequencies", torch.randn(1, width))
        self.register_buffer("phases", torch.randn(width), persistent=False)
        self.frozen = nn.Linear(width, 4).requires_grad_(False)
        self.head = nn.Linear(4, 1)

    def forward(self, x):
        return self.head(self.frozen(torch.sin(x @ self.frequencies + self.phases)))


def train_plainly(model, epochs):
    optimizer = torch.optim.SGD(model.head.parameters(), 0.1)
    for _ in range(epochs):
        optimizer.zero_grad()
        nn.functional.mse_loss(model(X), Y).backward()
        optimizer.step()


def fit(model, epochs, folder):
    options = {"loss": "mse", "optimizer": "sgd", "lr": 0.1, "batch": 30, "seed": 0, "verbose": False}
    nnlo.fit(model, (X, Y), epochs=epochs, checkpoint=folder, restore="auto", checkpoint_interval=1, **options)


def loop(model, epochs, folder):
    with running(checkpoint=folder, restore="auto", checkpoint_interval=1) as run:
        optimizer = torch.optim.SGD(model.head.parameters(), 0.1)
        model, optimizer, loader = run.prepare(model, optimizer, DataLoader(TensorDataset(X, Y), 30))
        for _ in run.epochs(epochs):
            for x, y in loader:
                optimizer.zero_grad()
                run.backward(nn.functional.mse_loss(model(x), y))
                optimizer.step()


@pytest.mark.parametrize("train", [fit, loop])
def test_a_model_with_other_random_constants_resumes_also_from_a_copy(train, tmp_path):
    train(Features(0), 2, tmp_path / "cp")
    inode = (tmp_path / "cp/000001" / CONSTANTS_FILE).stat().st_ino
    train(Features(1), 3, tmp_path / "cp")
    assert [path.stat().st_ino for path in tmp_path.glob(f"cp/*/{CONSTANTS_FILE}")] == [inode] * 2
    shutil.copytree(tmp_path / "cp/000003", tmp_path / "copy/000003")
    shutil.rmtree(tmp_path / "cp")
    reference = Features(0)
    train_plainly(reference, 4)
    for seed in (2, 3):  # the second call finds the run finished
        model = Features(seed)
        train(model, 4, tmp_path / "copy")
        torch.testing.assert_close(model(X), reference(X))


def test_constants_of_other_shapes_are_another_model(tmp_path):
    fit(Features(0), 1, tmp_path)
    with pytest.raises(OptionsError, match="another model"):
        fit(Features(0, width=9), 2, tmp_path)


def test_a_file_system_without_hard_links_gets_the_file_each_time(tmp_path, monkeypatch):
    monkeypatch.setattr("nnlo.checkpoint.store.CheckpointDraft.link", lambda *_: False)
    fit(Features(0), 2, tmp_path)
    assert [path.stat().st_nlink for path in Path(tmp_path).glob(f"*/{CONSTANTS_FILE}")] == [1, 1]
