"""A small model, its data in each form, four kinds of losses, and what a plain loop makes of them."""

from pathlib import Path

import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, IterableDataset, TensorDataset

import nnlo

X = torch.randn(90, 5, generator=torch.Generator().manual_seed(0))
Y = X[:, :3].argmax(1)
BATCH = 16


def build():
    torch.manual_seed(0)
    return nn.Linear(5, 3)


def summed(output, labels):
    return F.cross_entropy(output, labels, reduction="sum")


def contrastive(output, labels):
    """Each output has to tell its own label from all labels of the batch."""
    return F.cross_entropy(output[:, labels], torch.arange(len(labels)))


LOSSES = {
    "mean": {},
    "weighted": {"class_weights": "1,2,5"},
    "summed": {"loss": f"{__name__}:summed"},
    "contrastive": {"loss": f"{__name__}:contrastive"},
}


def score_plainly(loss, batch):
    model = build()
    if loss == "weighted":
        return F.cross_entropy(model(X), Y, torch.tensor([1.0, 2.0, 5.0])).item()
    if loss == "summed":  # that of a full batch
        return summed(model(X), Y).item() * min(batch, len(Y)) / len(Y)
    function = {"mean": F.cross_entropy, "contrastive": contrastive}[loss]
    batches = DataLoader(TensorDataset(X, Y), batch)
    return sum(function(model(x), y).item() * len(y) for x, y in batches) / len(Y)


class Samples(IterableDataset):
    def __iter__(self):
        return zip(X, Y, strict=True)


class Archives(nnlo.Data):
    def __init__(self, folder):
        super().__init__(BATCH)
        self.set_file_names(sorted(map(str, Path(folder).glob("*.rows"))))

    def load_data(self, name):
        x, y = torch.load(name)
        return x.numpy(), y.numpy()


FILE_FORMS = {"files": "*.h5", "load_data": "*.rows"}
FORMS = {
    "arrays": lambda folder: (X.numpy(), Y.numpy()),
    "dataset": lambda folder: TensorDataset(X, Y),
    "loader": lambda folder: DataLoader(TensorDataset(X, Y), BATCH),
    "stream": lambda folder: Samples(),
    "files": lambda folder: f"{folder}/*.h5",
    "load_data": Archives,
}


class Size:
    """A metric: the samples in the largest batch."""

    def reset(self):
        self.largest = 0

    def update(self, output, labels):
        self.largest = max(self.largest, len(labels))

    def compute(self):
        return self.largest
