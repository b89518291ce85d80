"""Samples that do not fill their last batch, and what torch's DataLoader makes of them with `drop_last`."""

import h5py
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

BATCH = 6
OPTIONS = {"batch": BATCH, "epochs": 2, "drop_last": True, "loss": "mse", "lr": 0.1, "verbose": False}


def make_samples(count):
    x = torch.rand(count, 3, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
    return x, x.sum(1, keepdim=True).sin()


def make_data(kind, count, folder):
    x, y = make_samples(count)
    if kind == "arrays":
        return x, y
    if kind == "dataset":
        return list(zip(x, y, strict=True))
    with h5py.File(folder / "train.h5", "w") as file:
        file["features"] = x
        file["labels"] = y
    return [str(folder / "train.h5")]


def make_model():
    torch.manual_seed(0)
    return nn.Linear(3, 1).double()


def make_loader(count):
    return DataLoader(TensorDataset(*make_samples(count)), BATCH, drop_last=True)


def train_plainly(count):
    """The model of a plain loop, and its loss on all samples."""
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=OPTIONS["lr"])
    for _ in range(OPTIONS["epochs"]):
        for x, y in make_loader(count):
            optimizer.zero_grad()
            nn.functional.mse_loss(model(x), y).backward()
            optimizer.step()
    x, y = make_samples(count)
    return model, nn.functional.mse_loss(model(x), y).item()
