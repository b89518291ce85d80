"""Losses that are no mean over samples, with the data and the plain torch loop to compare `fit` with."""

from __future__ import annotations

import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader

import nnlo

X = torch.randn(33, 4, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
Y = X[:, :3].argmax(1)
SAMPLES = list(zip(X, Y, strict=True))
CLASS_WEIGHTS = torch.tensor([1.0, 5.0, 0.5], dtype=torch.float64)


def dice(output, labels):
    chances, wanted = output.softmax(1), F.one_hot(labels, 3)
    return 1 - ((2 * (chances * wanted).sum(0) + 1) / (chances.sum(0) + wanted.sum(0) + 1)).mean()


def cox(output, labels):
    """The samples count as sorted by time, so the order of the rows matters."""
    return -((output[:, 0] - output[:, 0].logcumsumexp(0)) * (labels > 0)).sum() / max(1, (labels > 0).sum())


def contrastive(output, labels):
    similar = (labels[:, None] == labels).double()
    return F.cross_entropy(output @ output.T, similar / similar.sum(1, keepdim=True))


def weighted(output, labels):
    return F.cross_entropy(output, labels, weight=CLASS_WEIGHTS)


LOSSES = {
    "dice": dice,
    "cox": cox,
    "contrastive": contrastive,
    "class weights": weighted,
    "sum": nn.CrossEntropyLoss(reduction="sum"),
}


class Centred(nn.Module):
    """Relates the samples within the model, so that each worker computes something else from the gathered rows."""

    def __init__(self, width):
        super().__init__()

    def forward(self, x):
        return x - nnlo.gather(x).square().mean(0)


def build(layer=nn.Identity):
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 6), layer(6), nn.Tanh(), nn.Linear(6, 3)).double()


def train_plainly(model, loss, loader=None, epochs=2, lr=0.05):
    """The mean loss of the last epoch; `loss` is a function of the output and the labels."""
    optimizer = torch.optim.SGD(model.parameters(), lr)
    loader = loader or DataLoader(SAMPLES, 10)
    for _ in range(epochs):
        total = 0.0
        for x, y in loader:
            optimizer.zero_grad()
            value = loss(model(x), y)
            value.backward()
            optimizer.step()
            total += value.item() * len(x)
    return total / len(loader.dataset)


def fit(comm, model, data=None, **changes):
    """The history. The last batch of the default data has 3 samples, all of them the first worker's."""
    options = {"optimizer": "sgd", "lr": 0.05, "epochs": 2, "split_batches": True, "verbose": False, "comm": comm}
    return nnlo.fit(model, DataLoader(SAMPLES, 10) if data is None else data, **options | changes)


def assert_same_model(model, plain):
    torch.testing.assert_close(model.state_dict(), plain.state_dict(), rtol=0, atol=1e-9)
