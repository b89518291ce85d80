"""Datasets that draw random numbers, and graphs, for the tests of micro-batches."""

from __future__ import annotations

import random

import numpy as np
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import BatchSampler, DataLoader, Dataset, IterableDataset, Subset, default_collate

BATCH = 14
MICRO_BATCH = 4
SAMPLES = 2 * BATCH + 5
FIXED = {"split_batches": True, "micro_batch": MICRO_BATCH, "fixed_micro_batches": True}
X = torch.randn(SAMPLES, 6, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
Y = X[:, :3].argmax(1)


class Augmented(Dataset):
    """Draws from all three global generators, and a varying number of times."""

    def __len__(self):
        return SAMPLES

    def __getitem__(self, key):
        noise = np.random.normal(size=1 + key % 3).sum() + random.random() + torch.rand(6, dtype=X.dtype)
        return X[key] + 0.1 * noise, Y[key]


class AugmentedAtOnce(Augmented):
    def __getitems__(self, keys):
        return list(zip(X[keys] + np.random.normal(), Y[keys], strict=True))


class AugmentedBatches(Augmented):
    def __getitem__(self, keys):
        return X[keys] + np.random.normal(), Y[keys]


class AugmentedStream(IterableDataset):
    def __iter__(self):
        return map(Augmented().__getitem__, range(SAMPLES))


def mix(samples):
    x, y = default_collate(samples)
    return x + np.random.uniform() * x.flip(0), y


RANDOM_LOADERS = {
    "samples": lambda: DataLoader(Augmented(), BATCH, shuffle=True),
    "subset": lambda: DataLoader(Subset(Augmented(), range(SAMPLES)), BATCH),
    "collate_fn": lambda: DataLoader(Augmented(), BATCH, collate_fn=mix),
    "processes": lambda: DataLoader(Augmented(), BATCH, collate_fn=mix, num_workers=1),
    "__getitems__": lambda: DataLoader(AugmentedAtOnce(), BATCH),
    "batches": lambda: DataLoader(AugmentedBatches(), None, sampler=BatchSampler(range(SAMPLES), BATCH, False)),
    "stream": lambda: DataLoader(AugmentedStream(), BATCH, collate_fn=mix),
}


class Damaged(Dataset):
    """Returns None for some samples: none of the first batch, and all of a worker's part of the second."""

    keys = (14, 15, 16, 17, 18, 21, 31)

    def __len__(self):
        return SAMPLES

    def __getitem__(self, key):
        return None if key in self.keys else {"x": X[key], "y": Y[key]}


def drop_damaged(samples):
    return default_collate([sample for sample in samples if sample is not None])


def named_loss(model, batch):
    return F.cross_entropy(model(batch["x"]), batch["y"])


GRAPHS = [{"nodes": X[key : key + 2 + key % 3], "label": Y[key]} for key in range(SAMPLES)]


def join_graphs(graphs):
    """Takes its samples apart, as the collators of transformers do."""
    labels = torch.stack([graph.pop("label") for graph in graphs])
    owners = torch.cat([torch.full((len(graph["nodes"]),), number) for number, graph in enumerate(graphs)])
    return torch.cat([graph["nodes"] for graph in graphs]), owners, labels


class Graphs(Dataset):
    def __len__(self):
        return SAMPLES

    def __getitem__(self, key):
        return dict(GRAPHS[key])


def graph_loss(model, batch):
    nodes, owners, labels = batch
    output = model(nodes)
    return F.cross_entropy(output.new_zeros(len(labels), 3).index_add(0, owners, output), labels)


def build_model(*layers):
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(6, 8), *layers, nn.Tanh(), nn.Linear(8, 3)).double()


def build_random_model():
    return build_model(nn.BatchNorm1d(8), nn.Dropout(0.3))
