"""A training whose validation loss rises with every step, by `fit` and by a plain loop."""

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import nnlo

X = torch.randn(96, 4, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
Y = X.sum(1, keepdim=True)
LOADER = DataLoader(TensorDataset(X[:24], Y[:24]), 8)
RATE = 0.05


def make_model():
    model = nn.Linear(4, 1, bias=False).double()
    nn.init.zeros_(model.weight)
    return model


def plateau(optimizer):
    return torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=0)


def fit(comm, epochs, **changes):
    """The weights and the history. The validation has enough batches to be shared."""
    model = make_model()
    options = {"loss": "mse", "optimizer": "sgd", "lr": RATE, "split_batches": True, "verbose": False} | changes
    history = nnlo.fit(model, LOADER, DataLoader(TensorDataset(X, -Y), 8), epochs=epochs, comm=comm, **options)
    return model.weight, history


def assert_like_plain_loop(result, epochs, make_scheduler=None):
    """Compare a result of `fit` with the weights and rates of a plain loop of so many epochs."""
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), RATE)
    scheduler = make_scheduler and make_scheduler(optimizer)
    rates = []
    for _ in range(epochs):
        rates.append(optimizer.param_groups[0]["lr"])
        for x, y in LOADER:
            optimizer.zero_grad()
            nn.functional.mse_loss(model(x), y).backward()
            optimizer.step()
        if scheduler:
            scheduler.step(nn.functional.mse_loss(model(X), -Y).item())
    weight, history = result
    assert [entry["lr"] for entry in history["epochs"]] == rates
    torch.testing.assert_close(weight, model.weight, rtol=0, atol=1e-12)
