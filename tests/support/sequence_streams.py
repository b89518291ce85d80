"""Streams of sequences whose collated batches have no row for each sample, and a model for them."""

from __future__ import annotations

import torch
from torch import nn
from torch.nn import functional
from torch.nn.utils.rnn import PackedSequence, pack_sequence
from torch.utils.data import DataLoader

from tests.support.split_cases import Stream

#: The samples of a batch, and also the steps of a sequence, so that no shape tells the two apart.
SIZE = 11
SEQUENCES = torch.randn(3 * SIZE + 3, SIZE, 4, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
SAMPLES = [(sequence, int(sequence.sum() > 0)) for sequence in SEQUENCES]


def pack(samples):
    sequences, labels = zip(*samples, strict=True)
    unequal = [sequence[: 2 + int(sequence[0, 0].abs() * 9)] for sequence in sequences]
    return pack_sequence(unequal, enforce_sorted=False), torch.tensor(labels)


def put_time_first(samples):
    sequences, labels = zip(*samples, strict=True)
    return {"x": torch.stack(sequences, 1), "y": torch.tensor(labels)}


def load(collate, **options):
    return DataLoader(Stream(SAMPLES), SIZE, collate_fn=collate, **options)


def load_ready(steps):
    """Ready batches with the time first, and a label for each step."""
    batches = [x.transpose(0, 1)[:steps] for x in SEQUENCES[: 3 * SIZE].split(SIZE)]
    return DataLoader(Stream([{"x": x, "y": (x[..., 0].cumsum(0) > 0).long()} for x in batches]), None)


class Recurrent(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.rnn = nn.GRU(4, 3, dtype=torch.float64)
        self.classes = nn.Linear(3, 2, dtype=torch.float64)

    def forward(self, x, tags_steps):
        outputs, last = self.rnn(x)
        return self.classes(outputs if tags_steps and not isinstance(x, PackedSequence) else last[-1])


def compute_loss(model, batch):
    x, y = batch.values() if isinstance(batch, dict) else batch
    return functional.cross_entropy(model(x, y.ndim > 1).flatten(0, -2), y.flatten())


def train_plainly(loader, build=Recurrent):
    model = build()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for _ in range(2):
        for batch in loader:
            optimizer.zero_grad()
            compute_loss(model, batch).backward()
            optimizer.step()
    return model.state_dict()


def step_manually(model, batch, optimizer):
    loss = compute_loss(model, batch)
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    return loss
