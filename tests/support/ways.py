"""A model in float64 whose calls of BatchNorm depend on flagged rows, which some parts of its batches lack."""

from __future__ import annotations

import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

#: Three workers get 4, 4 and 3 rows. One of them gets no row of the last batch.
BATCH = 11
#: The flagged rows of each batch. In the first, third and fifth, each part has some.
FLAGS = [(0, 1, 2, 3, 4, 5, 6, 7, 9, 10), (0, 1, 5), (1, 2, 6, 10), (4, 8, 9), (3, 7, 8), (0, 1)]
SAMPLES = 5 * BATCH + 5
WIDTH = 16
WAYS = ("last layer", "only layer", "first layer", "repeated", "no loss", "constant loss", "no second loss")


def make_arrays():
    x = torch.randn(SAMPLES, 6, dtype=torch.float64, generator=torch.Generator().manual_seed(1))
    x[:, 5] = 0
    x[[BATCH * number + row for number, rows in enumerate(FLAGS) for row in rows], 5] = 1
    return x, x[:, :3].argmax(1)


def make_loader():
    return DataLoader(TensorDataset(*make_arrays()), BATCH)


def make_block(norm=nn.BatchNorm1d):
    """Each channel has two values in a row, so that one flagged row is enough."""
    layers = [nn.Unflatten(1, (WIDTH // 2, 2)), norm(WIDTH // 2, momentum=None), nn.Flatten(), nn.Tanh()]
    return nn.Sequential(nn.Linear(WIDTH, WIDTH), *layers, nn.Linear(WIDTH, WIDTH))


class Network(nn.Module):
    """Also changes its batch in place, counts its calls, and replaces a buffer by a new tensor."""

    def __init__(self, way):
        super().__init__()
        torch.manual_seed(0)
        self.way = way
        self.stem = nn.Linear(6, WIDTH)
        self.trunk = make_block(nn.Identity if way == "only layer" else nn.BatchNorm1d)
        self.branch = make_block()
        self.head = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Linear(WIDTH, 3))
        self.register_buffer("calls", torch.tensor(0))
        self.register_buffer("decay", torch.tensor(1.0))
        self.double()

    def forward(self, x):
        self.calls += 1
        self.decay = self.decay * 0.9
        is_flagged = x[:, 5] > 0
        hidden = self.stem(x.mul_(2)) * self.decay
        if self.way == "first layer":
            return self.head(self.trunk(self.refine(hidden, is_flagged)))
        if self.way == "no second loss":
            self.side = self.branch(hidden)
        hidden = self.trunk(hidden)
        if self.way == "repeated":
            hidden = self.refine(hidden, torch.ones_like(is_flagged))
        return self.head(hidden if "loss" in self.way else self.refine(hidden, is_flagged))

    def refine(self, hidden, rows):
        return hidden.index_put((rows,), self.branch(hidden[rows]).to(hidden.dtype)) if rows.any() else hidden


def step(model, batch):
    x, y = batch
    known = x[:, 5] > 0
    output = model(x)
    if model.way in ("no loss", "constant loss"):
        nothing = torch.zeros((), dtype=torch.float64, requires_grad=model.way == "no loss")
        return {"loss": F.cross_entropy(output[known], y[known]) if known.any() else nothing, "samples": known.sum()}
    loss = F.cross_entropy(output, y)
    side = vars(model).pop("side", None)
    if side is not None and known.any():
        loss = loss + side[known].square().sum() / len(x)
    return {"loss": loss, "acc": (output.argmax(1) == y).double().mean()}


def make_optimizer(model):
    return torch.optim.SGD(model.parameters(), 0.05, momentum=0.9, weight_decay=0.1)


def train_by_torch(way, batches=None, every=1):
    """The model after an epoch with a step for `every` batches, and the means of what `step` returns."""
    model = Network(way)
    optimizer = make_optimizer(model)
    batches = list(batches or make_loader())
    results = []
    for first in range(0, len(batches), every):
        optimizer.zero_grad()
        group = batches[first : first + every]
        for batch in group:
            results.append({"samples": len(batch[0]), **step(model, batch)})
            (results[-1]["loss"] * len(batch[0]) / sum(len(x) for x, _ in group)).backward()
        optimizer.step()
    total = sum(result["samples"] for result in results)
    names = results[0].keys() - {"samples"}
    return model, {name: (sum(one[name] * one["samples"] for one in results) / total).item() for name in names}
