"""A model whose tensors have odd sizes, and three ways to train it, for tests of where these tensors lie."""

import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import nnlo

X = torch.randn(24, 5, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
Y = X[:, :3].argmax(1)
EPOCHS = 2


def make_odd_model():
    torch.manual_seed(0)
    return nn.Sequential(nn.BatchNorm1d(5), nn.Linear(5, 7), nn.Tanh(), nn.BatchNorm1d(7), nn.Linear(7, 3)).double()


def make_loader():
    return DataLoader(TensorDataset(X, Y), 6)


def train_plainly(model):
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for x, y in list(make_loader()) * EPOCHS:
        optimizer.zero_grad()
        F.cross_entropy(model(x), y).backward()
        optimizer.step()
    return model


def fit(model, device, **options):
    """Returns the last validation loss."""
    options |= {"optimizer": "sgd", "lr": 0.1, "epochs": EPOCHS, "device": str(device), "verbose": False}
    return nnlo.fit(model, make_loader(), make_loader(), **options)["epochs"][-1]["val_loss"]


def train_in_loop(model, device):
    with nnlo.init(split_batches=True, device=str(device)) as run:
        model, optimizer, loader = run.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1), make_loader())
        for _ in run.epochs(EPOCHS):
            for x, y in loader:
                optimizer.zero_grad()
                run.backward(F.cross_entropy(model(x), y))
                optimizer.step()


def assert_same_model(model, plain):
    torch.testing.assert_close(model.state_dict(), plain.state_dict(), check_device=False)
