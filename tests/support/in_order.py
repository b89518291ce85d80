"""A regression whose weights depend on the order of its samples, with `fit` and with plain torch."""

import torch
from torch.nn import functional

import nnlo
from tests.support.hdf5 import write

X, Y = torch.randn(43, 4, generator=torch.Generator().manual_seed(0)).split([3, 1], dim=1)
SAMPLES = list(zip(X, Y, strict=True))


def write_files(folder):
    parts = {"c.h5": slice(17), "a.h5": slice(17, 22), "b.h5": slice(22, None)}
    return [write(str(folder / name), features=X[rows].numpy(), labels=Y[rows].numpy()) for name, rows in parts.items()]


def make_model():
    torch.manual_seed(0)
    return torch.nn.Linear(3, 1)


def fit(data, shuffle=False, **options):
    model = make_model()
    length = {} if "rounds" in options else {"epochs": 2}
    nnlo.fit(model, data, loss="mse", optimizer="sgd", lr=0.1, shuffle=shuffle, verbose=False, **length, **options)
    return model


def assert_plain_steps(trained, batch):
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for x, y in list(zip(X.split(batch), Y.split(batch), strict=True)) * 2:
        optimizer.zero_grad()
        functional.mse_loss(model(x), y).backward()
        optimizer.step()
    torch.testing.assert_close(trained.state_dict(), model.state_dict())
