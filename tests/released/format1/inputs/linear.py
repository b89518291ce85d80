"""The model of the stored runs. The experiment folder holds a hash of this file, so it must not change."""

import torch
from torch import nn


class Regression(nn.Module):
    def __init__(self, norm):
        super().__init__()
        self.norm = nn.BatchNorm1d(6) if norm else nn.Identity()
        self.linear = nn.Linear(6, 1)
        nn.init.zeros_(self.linear.weight)
        nn.init.zeros_(self.linear.bias)

    def forward(self, features: torch.Tensor):
        return self.linear(self.norm(features[:, :6]))


def get_model(norm=False):
    return Regression(norm)
