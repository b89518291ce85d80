"""Batches of random structure, and a detector whose batches have lists with an item for each sample."""

import dataclasses
import random
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import nn
from torch.utils.data import DataLoader

import nnlo


class Pair(NamedTuple):
    first: Any
    second: Any


@dataclasses.dataclass
class Record:
    first: Any
    second: Any


def numbers(index, *shape):
    """A tensor that only the sample of this index has."""
    return torch.arange(float(np.prod(shape))).double().reshape(shape) + 100 * index


#: Each makes an entry of a batch from the indices of its samples, and a weight through which gradients flow.
ENTRIES = [
    lambda samples, weight: torch.tensor(samples),
    lambda samples, weight: weight * torch.stack([numbers(index, 2) for index in samples]),
    lambda samples, weight: weight * torch.cat([numbers(index, 2, 2) for index in samples]),
    lambda samples, weight: [f"name {index}" for index in samples],
    lambda samples, weight: ["train" for _ in samples],
    lambda samples, weight: tuple(f"name {index}" for index in samples),
    lambda samples, weight: [index / 2 for index in samples],
    lambda samples, weight: [Path(f"{index}.png") for index in samples],
    lambda samples, weight: [{"id": index, "tags": ["tag"] * (3 + index)} for index in samples],
    lambda samples, weight: [weight * numbers(index, 3, 1 + index) for index in samples],
    lambda samples, weight: [weight * numbers(index, 3 + index, 4) for index in samples],
    lambda samples, weight: [{"boxes": weight * numbers(index, 3, 4), "id": index} for index in samples],
    lambda samples, weight: nnlo.PerSample(weight * numbers(index, 2, 2) for index in samples),
    lambda samples, weight: nnlo.PerSample(weight * index if index % 2 else None for index in samples),
    lambda samples, weight: nnlo.PerSample(numbers(index, index % 3) for index in samples if index % 4),
]
CONSTANTS = ["train", 0.5, None, torch.tensor(2.0)]


def make_batch(seed, samples, weight):
    """The batch of the samples with these indices, in the structure that follows from `seed`."""
    generator = random.Random(seed)

    def make(depth):
        if not depth or generator.random() < 0.3:
            return generator.choice(ENTRIES)(samples, weight)
        container = generator.choice([list, tuple, dict, Pair, Record])
        if container in (Pair, Record):
            return container(make(depth - 1), make(depth - 1))
        fields = [make(depth - 1) for _ in range(generator.randint(2, 3))]
        return (
            {"constant": generator.choice(CONSTANTS), **dict(enumerate(fields))}
            if container is dict
            else container(fields)
        )

    return make(3)


def flatten(batch):
    """The classes, lengths and leaves of a batch, in order."""
    if isinstance(batch, Record | dict):
        return [type(batch), *flatten(list((batch if isinstance(batch, dict) else vars(batch)).items()))]
    if isinstance(batch, list | tuple):
        return [type(batch), len(batch), *(leaf for item in batch for leaf in flatten(item))]
    return [batch]


def assert_same_batch(found, expected):
    for one, other in zip(flatten(found), flatten(expected), strict=True):
        if isinstance(other, torch.Tensor):
            torch.testing.assert_close(one, other, rtol=0, atol=0)
        else:
            assert one == other


def score(batch):
    """A loss that depends on the place of every number in the batch."""
    values = torch.cat([torch.zeros(1), *(leaf.flatten() for leaf in flatten(batch) if isinstance(leaf, torch.Tensor))])
    return (values / 1000 * torch.arange(len(values)).cos()).sum().sin()


# A detector.


def _collate(samples):
    images, targets = zip(*samples, strict=True)
    return torch.stack(images), list(targets)


def detection_loader(batch_size, samples=14, as_dicts=True):
    generator = torch.Generator().manual_seed(0)
    data = []
    for index in range(samples):
        boxes = torch.randn(index % 5, 4, generator=generator).double()
        target = {"boxes": boxes, "name": f"image {index}", "weight": 1 + index / 4} if as_dicts else boxes
        data.append((torch.randn(4, generator=generator).double(), target))
    return DataLoader(data, batch_size, collate_fn=_collate)


class Detector(nn.Module):
    """Gives each image its own number of boxes, and scores that no loss uses."""

    def __init__(self, layer=nn.Identity):
        super().__init__()
        torch.manual_seed(0)
        self.boxes = nn.Sequential(nn.Linear(4, 12), layer(12)).double()
        self.scores = nn.Linear(4, 1).double()

    def forward(self, images):
        counts = [1 + int(image[1] * 100) % 3 for image in images]
        parts = zip(self.boxes(images).view(-1, 3, 4), self.scores(images), counts, strict=True)
        return nnlo.PerSample({"boxes": boxes[:count], "score": score, "count": count} for boxes, score, count in parts)


def detection_loss(detections, targets):
    """No mean over samples, and sensitive to their order."""
    total = 0
    for place, (found, target) in enumerate(zip(detections, targets, strict=True)):
        boxes, weight = (target["boxes"], target["weight"]) if isinstance(target, dict) else (target, 1)
        total = total + (1 + place) * weight * (found["boxes"].sum(0) - boxes.sum(0)).square().sum()
    return total.sqrt()
