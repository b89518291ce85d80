"""A CNN on the digits, and a recipe that trains it in one process but not with stale gradients."""

from functools import cache

import torch
from sklearn.datasets import load_digits
from torch import nn

import nnlo

MOMENTUM = {"optimizer": "sgd", "lr": 0.05, "momentum": 0.9}


@cache
def digits():
    x, y = load_digits(return_X_y=True)
    return torch.tensor((x - 5) / 6, dtype=torch.float32).view(-1, 1, 8, 8), torch.tensor(y)


def cnn():
    torch.manual_seed(0)
    features = nn.Sequential(nn.Conv2d(1, 8, 3), nn.ReLU(), nn.Conv2d(8, 16, 3), nn.ReLU(), nn.Flatten())
    return nn.Sequential(features, nn.Linear(256, 64), nn.ReLU(), nn.Linear(64, 10))


def fit_digits(model, comm, **options):
    options = {"train_split": 0.8, "batch": 32, "epochs": 6, "seed": 0, **options}
    return nnlo.fit(model, digits(), comm=comm, verbose=False, **options)
