"""Small trainings from fixed weights, whose results depend on the order of the samples and on dropout."""

from __future__ import annotations

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import nnlo

DATA = TensorDataset(torch.arange(96.0).sin().view(24, 4), torch.arange(24) % 2)


def build():
    model = nn.Sequential(nn.Dropout(), nn.Linear(4, 2, bias=False))
    nn.init.eye_(model[1].weight)
    return model


def fit(model=None, epochs=1, **options):
    options = {"mode": "allreduce", "train_split": 0.5, "batch": 4, "verbose": False, **options}
    return nnlo.fit(model or build(), DATA, epochs=epochs, **options)


def loop(epochs=1, **options):
    run = nnlo.init(verbose=False, **options)
    model = build()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    loader = run.prepare(model, optimizer, DataLoader(DATA, 4, shuffle=True))[2]
    for _ in run.epochs(epochs):
        for x, y in loader:
            optimizer.zero_grad()
            run.backward(nn.functional.cross_entropy(model(x), y))
            optimizer.step()
    return run.finish()


def search(trials=1, **options):
    options = {"hyper_opt": "random", "train_split": 0.5, "batch": 4, "epochs": 1, "verbose": False, **options}
    return [trial["value"] for trial in nnlo.search(build, {"lr": (0.01, 0.1)}, DATA, trials=trials, **options).trials]


def losses(history):
    return [(epoch["loss"], epoch.get("val_loss")) for epoch in history["epochs"]]
