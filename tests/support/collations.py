"""Loaders whose `collate_fn` needs the whole batch, with their losses. An epoch ends with a batch of two samples."""

from __future__ import annotations

import random

import numpy as np
import torch
from torch import nn
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import DataLoader, default_collate

import nnlo
from tests.support.split_cases import Stream

BATCH = 7
_GENERATOR = torch.Generator().manual_seed(0)
#: Sequences of features. The last two have two rows each, as many as their batch has samples.
SEQUENCES = [
    torch.randn(length, 4, dtype=torch.float64, generator=_GENERATOR) for length in [1, 5, 2, 3, 1] * 4 + [4, 2, 2]
]


class Padded:
    """As in DETR, no tuple and no dataclass."""

    def __init__(self, tensors, mask):
        self.tensors = tensors
        self.mask = mask

    def to(self, device):
        return Padded(self.tensors.to(device), self.mask.to(device))


def build_model():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 5), nn.Tanh(), nn.Linear(5, 4)).double()


def mirror(sequences):
    x = default_collate([sequence[0] for sequence in sequences])
    return 0.7 * x + 0.3 * x.flip(0), x, x.flip(0), 0.7


def mix_at_random(sequences):
    """Draws from all three global generators, and from what it is told of the worker."""
    info = nnlo.get_worker_info()
    share = np.random.beta(2, 2) * random.uniform(0.5, 1) / (info.id + info.num_workers)
    x = default_collate([sequence[0] for sequence in sequences])
    others = x[torch.randperm(len(x))]
    return share * x + (1 - share) * others, x, others, torch.tensor([share])


def mixed_loss(model, batch):
    mixed, first, second, share = batch
    output = model(mixed)
    return (share * (output - first).square() + (1 - share) * (output - second).square()).mean()


def pad(sequences):
    padded = pad_sequence(sequences, batch_first=True)
    return Padded(padded, padded == 0), [{"boxes": sequence.cos()} for sequence in sequences]


def padded_loss(model, batch):
    """The model sees the padding."""
    outputs = model(batch[0].tensors + batch[0].mask).mean(1)
    return _average_errors(outputs, [target["boxes"] for target in batch[1]])


def keep_lists(sequences):
    return tuple(sequences), tuple(sequence.cos() for sequence in sequences)


def listed_loss(model, batch):
    return _average_errors(map(model, batch[0]), batch[1])


def _average_errors(outputs, targets):
    return torch.stack([(one - target).square().mean() for one, target in zip(outputs, targets, strict=True)]).mean()


#: A `collate_fn` and its loss.
COLLATIONS = {
    "mirror": (mirror, mixed_loss),
    "random": (mix_at_random, mixed_loss),
    "padding": (pad, padded_loss),
    "lists": (keep_lists, listed_loss),
}
_KEYS = [list(range(start, min(start + BATCH, len(SEQUENCES)))) for start in range(0, len(SEQUENCES), BATCH)]
#: Each makes a loader with a `collate_fn`.
LOADERS = {
    "dataset": lambda collate: DataLoader(SEQUENCES, BATCH, collate_fn=collate),
    "processes": lambda collate: DataLoader(SEQUENCES, BATCH, collate_fn=collate, num_workers=1),
    "batch sampler": lambda collate: DataLoader(SEQUENCES, batch_sampler=_KEYS, collate_fn=collate),
    "stream": lambda collate: DataLoader(Stream(SEQUENCES), BATCH, collate_fn=collate),
}


#: Images of three channels with their targets. Batches of 3 have as many samples as an image has channels.
IMAGES = [(sequence[0].repeat(3, 1).cumsum(0), sequence.cos()[:1]) for sequence in SEQUENCES[:11]]
#: Samples whose three views torch's own `collate_fn` puts into a list.
VIEWS = [(list(image), target[0]) for image, target in IMAGES]


def list_images(samples):
    return tuple(map(list, zip(*samples, strict=True)))


def views_loss(model, batch):
    views, target = batch
    return (model(views[0] * views[1] - views[2]) - target).square().mean()
