"""Loaders with the kinds of samplers that users bring, and a model for their samples."""

from __future__ import annotations

import random
from itertools import islice

import torch
from torch import nn
from torch.utils import data as torch_data
from torch.utils.data import BatchSampler, DataLoader, Dataset, TensorDataset

SAMPLES = 30
X = torch.arange(float(SAMPLES))[:, None]
Y = torch.arange(SAMPLES) % 3
ROWS = TensorDataset(X, Y)


class Uneven:
    """Has no length, and each epoch has other numbers of batches and of samples."""

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __iter__(self):
        rng = random.Random(self.epoch)
        rows = iter(rng.sample(range(SAMPLES), (12, 30, 19)[self.epoch]))
        while batch := list(islice(rows, rng.randint(1, 5))):
            yield batch


class ByName(Dataset):
    def __getitem__(self, name):
        return ROWS[int(name)]


def weighted():
    return torch_data.WeightedRandomSampler(1 + Y, 22, generator=torch.Generator().manual_seed(3))


LOADERS = {
    "uneven": lambda: DataLoader(ROWS, batch_sampler=Uneven()),
    "weighted, with a generator": lambda: DataLoader(ROWS, 4, sampler=weighted()),
    "keys that are no numbers": lambda: DataLoader(ByName(), batch_sampler=[["3", "1"], ["7"], ["2", "9", "4"]]),
    "indexed by batches": lambda: DataLoader(ROWS, None, sampler=BatchSampler(weighted(), 5, True)),
}


def make_model():
    torch.manual_seed(0)
    return nn.Linear(1, 3)


def entropy(model, batch):
    return nn.functional.cross_entropy(model(batch[0] / SAMPLES), batch[1])
