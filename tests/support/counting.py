"""Models whose weights tell how often each sample was trained on."""

from __future__ import annotations

import numpy as np
import torch
from torch import nn


class OneHot(nn.Module):
    """Output n is w[n] for sample n, so that the gradient of the mean tells who was in the batch."""

    def __init__(self, samples: int) -> None:
        super().__init__()
        self.w = nn.Parameter(torch.zeros(samples, dtype=torch.float64))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.w[x[:, 0].long()].unsqueeze(1)


BATCH = 2
BATCHES = 96
SAMPLES = BATCH * BATCHES
EPOCHS = 3
X = np.arange(SAMPLES, dtype="float64")[:, None]
Y = np.full((SAMPLES, 1), -1000.0)
