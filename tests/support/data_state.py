"""Compares `fit` with a plain loop, on loaders whose datasets keep state."""

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, Dataset, IterableDataset

import nnlo

EPOCHS = 3
X, VAL_X = torch.randn(2, 24, 4, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
Y, VAL_Y = ((x[:, 0] > x[:, 1]).long() for x in (X, VAL_X))


def build():
    torch.manual_seed(1)
    return nn.Sequential(nn.Linear(4, 6), nn.Tanh(), nn.Linear(6, 2)).double()


class Scaling(Dataset):
    """Scales a row in place as it is read, by a factor that each `set_epoch` raises."""

    def __init__(self, x, y):
        self.x = x.numpy().copy()  # under spawn, torch would share a tensor with its loader processes
        self.y = y
        self.factor = 0.5

    def set_epoch(self, epoch):
        self.factor += 0.25

    def __len__(self):
        return len(self.x)

    def __getitem__(self, index):
        self.x[index] *= self.factor
        return torch.from_numpy(self.x[index]), self.y[index]


class ScalingStream(IterableDataset):
    def __init__(self, x, y):
        self.rows = Scaling(x, y)

    def __iter__(self):
        return map(self.rows.__getitem__, range(len(self.rows)))


def load_scaling(dataset=Scaling, **settings):
    """Loaders for training and validation, whose datasets are right only in processes that are new in each epoch."""
    return [DataLoader(dataset(*pair), 8, **settings) for pair in ((X, Y), (VAL_X, VAL_Y))]


def assert_trains_as_plain_loop(load, **options):
    """`load` returns new loaders for training and validation. The weights and each epoch's score must be the same."""
    plain, model = build(), build()
    loader, val_loader = load()
    optimizer = torch.optim.SGD(plain.parameters(), 0.1)
    scores = []
    for epoch in range(EPOCHS):
        if hasattr(getattr(loader, "dataset", None), "set_epoch"):
            loader.dataset.set_epoch(epoch)
        for x, y in loader:
            optimizer.zero_grad()
            F.cross_entropy(plain(x), y).backward()
            optimizer.step()
        scores.append(sum(F.cross_entropy(plain(x), y, reduction="sum").item() for x, y in val_loader) / len(VAL_X))
    history = nnlo.fit(model, *load(), optimizer="sgd", lr=0.1, epochs=EPOCHS, verbose=False, **options)
    torch.testing.assert_close(model.state_dict(), plain.state_dict())
    assert [epoch["val_loss"] for epoch in history["epochs"]] == pytest.approx(scores)
