"""The datasets, the collate functions and the network that the fits and the loops of v0_6_0/ share."""

import random

import numpy as np
import torch
from torch import nn
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import TensorDataset, default_collate


class AugmentedDataset(TensorDataset):
    """Draws from all three global generators, so the weights depend on the seed that each sample is read with."""

    def __getitem__(self, index):
        features, label = super().__getitem__(index)
        noise = torch.randn(6) + float(np.random.randn()) + random.gauss(0, 1)
        return features + 0.1 * noise, label


class SequenceDataset(TensorDataset):
    """Its samples are sequences of one to five vectors."""

    def __getitem__(self, index):
        features, label = super().__getitem__(index)
        length = 1 + index % 5
        return torch.stack([features.roll(shift) / length for shift in range(length)]), label


def pad_sequences(samples):
    sequences, labels = zip(*samples, strict=True)
    return pad_sequence(sequences, batch_first=True), torch.stack(labels)


def mix_samples(samples):
    """Mixes each sample with its neighbour, so the weights depend on which samples are collated together."""
    return [0.75 * tensor + 0.25 * tensor.roll(1, 0) for tensor in default_collate(samples)]


class Network(nn.Sequential):
    """Takes vectors, or sums sequences of them, so that padding has no effect."""

    def __init__(self):
        super().__init__(nn.Linear(6, 5), nn.Tanh(), nn.Linear(5, 1))

    def forward(self, features):
        return super().forward(features.sum(1) if features.dim() == 3 else features)
