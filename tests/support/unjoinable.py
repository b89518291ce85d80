"""A training in which only some batches after the first have parts that cannot be joined for the loss."""

from __future__ import annotations

import torch
from torch import nn
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import DataLoader, IterableDataset

from tests.support.batch_losses import SAMPLES, Centred, assert_same_model, build, dice, fit, train_plainly

#: In batches of 10, the second and the last, of 3 samples, have a sample with more labels.
RAGGED = [(x, y.repeat(3 if row in (18, 32) else 2)) for row, (x, y) in enumerate(SAMPLES)]


class Counting(nn.Module):
    """Has buffers that show how often it has run."""

    def __init__(self, width):
        super().__init__()
        self.register_buffer("calls", torch.tensor(0))
        self.register_buffer("factor", torch.tensor(1.0))

    def forward(self, x):
        self.calls += 1
        self.factor = self.factor * 0.9
        return x * self.factor


class Stream(IterableDataset):
    def __iter__(self):
        return iter(RAGGED)

    def __len__(self):
        return len(RAGGED)


def pad(samples):
    x, y = zip(*samples, strict=True)
    return torch.stack(x), pad_sequence(y, batch_first=True)


def loss(output, labels):
    return dice(output, labels[:, -1])


LAYERS = {"buffers": Counting, "BatchNorm": nn.BatchNorm1d, "gather": Centred, "none": nn.Identity}
CASES = {
    "buffers": ("buffers", {}),
    "a part is empty": ("buffers", {"batch_shares": [1, 4, 3]}),
    "stream": ("buffers", {}),
    "buckets": ("none", {"bucket_mib": 0.0001}),
    "micro-batches": ("none", {"micro_batch": 2}),
    "BatchNorm": ("BatchNorm", {}),
    "BatchNorm and buckets": ("BatchNorm", {"bucket_mib": 0.0001}),
    "gather": ("gather", {}),
    "gather and buckets": ("gather", {"bucket_mib": 0.0001}),
}


def make_loader(name=""):
    return DataLoader(Stream() if name == "stream" else RAGGED, 10, collate_fn=pad)


def assert_exact(comm, name, **changes):
    """Compare a case on three workers with plain torch; returns the history."""
    layer, options = CASES[name]
    model, plain = build(LAYERS[layer]), build(LAYERS[layer])
    history = fit(comm, model, make_loader(name), loss=loss, metrics=[], **options | changes)
    expected = train_plainly(plain, loss, make_loader(name))
    assert_same_model(model, plain)
    torch.testing.assert_close(history["epochs"][-1]["loss"], expected)
    return history
