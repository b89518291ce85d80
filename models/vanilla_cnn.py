"""One wide convolution and two dense layers, as in the experiments with CompressedSGD: 3,217,226 parameters."""

from __future__ import annotations

from typing import Any

import torch.nn.functional as F
from torch import Tensor, nn

from nnlo.models._checks import share, whole
from nnlo.models._images import as_maps, params_from_data

MAPS = 32


class VanillaCnn(nn.Module):
    """Images (N, size, size, channels) to logits (N, classes)."""

    def __init__(self, size: int, channels: int, classes: int, dropout: float, dense: int) -> None:
        super().__init__()
        self.size = size
        self.conv = nn.Conv2d(channels, MAPS, 3, padding=1)
        self.dropout = nn.Dropout(dropout)
        self.dense = nn.Linear(MAPS * (size // 2) ** 2, dense)
        self.output = nn.Linear(dense, classes)

    def forward(self, images: Tensor) -> Tensor:
        maps = as_maps(images, self.size, self.conv.in_channels, self.conv.weight.dtype)
        maps = self.dropout(F.relu(F.max_pool2d(self.conv(maps), 2)))
        logits: Tensor = self.output(F.relu(self.dense(maps.flatten(1))))
        return logits


def get_model(
    size: int = 28, channels: int = 1, classes: int = 10, dropout: float = 0.5, dense: int = 512
) -> nn.Module:
    """A max-pooled convolution, `dropout`, 0 to 1, and `dense` hidden units.

    `size`, `channels` and `classes` are taken from the training files unless they are given.
    """
    name = "vanilla_cnn"
    return VanillaCnn(
        whole(name, "size", size, 2),
        whole(name, "channels", channels, 1),
        whole(name, "classes", classes, 1),
        share(name, "dropout", dropout),
        whole(name, "dense", dense, 1),
    )


def _parameter_range() -> list[Any]:
    from skopt.space import Integer, Real

    return [Real(0.0, 0.8, name="dropout"), Integer(32, 512, name="dense")]


get_model.defaults = {  # type: ignore[attr-defined]
    "optimizer": "adam",
    "lr": 1e-3,
    "loss": "categorical_crossentropy",
}
get_model.parameter_range = _parameter_range  # type: ignore[attr-defined]
get_model.params_from_data = params_from_data  # type: ignore[attr-defined]
get_model.data_sets = ("mnist", "digits")  # type: ignore[attr-defined]
