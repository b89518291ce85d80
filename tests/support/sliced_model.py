"""A model and an optimizer whose state is hard to divide among several servers."""

from __future__ import annotations

from torch import Tensor, nn


class Network(nn.Module):
    """With statistics, random choices, and a layer that only some batches use; slices end within its tensors."""

    def __init__(self) -> None:
        super().__init__()
        self.first = nn.Sequential(nn.Linear(8, 12), nn.BatchNorm1d(12), nn.Dropout(0.3))
        self.rare = nn.Linear(12, 12)
        self.last = nn.Linear(12, 4)

    def forward(self, x: Tensor) -> Tensor:
        hidden = self.first(x)
        return self.last(self.rare(hidden) if x[0, 0] > 0.5 else hidden)


SGD = {"optimizer": "sgd", "lr": 0.05, "momentum": 0.9, "weight_decay": 0.01}
