"""A map of a floor plan: from a point to the density of walls there, through a first layer of sines.

It is the network that DiNNO was published with (Yu, Vincent and Schwager 2021): 25,601 parameters at its defaults.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import pairwise
from typing import Any

from torch import Tensor, nn

from nnlo.errors import OptionsError
from nnlo.models._checks import non_negative, whole, yes_or_no


class Sine(nn.Module):
    """sin(scale (W x + b)), with W uniform within the root of 6 / `outputs`; `spread` multiplies W and b."""

    def __init__(self, inputs: int, outputs: int, scale: float, spread: float) -> None:
        super().__init__()
        self.scale = scale
        self.linear = nn.Linear(inputs, outputs)
        nn.init.uniform_(self.linear.weight, -math.sqrt(6 / outputs), math.sqrt(6 / outputs))
        for parameter in self.linear.parameters():
            parameter.data.mul_(spread)

    def forward(self, points: Tensor) -> Tensor:
        waves: Tensor = (self.scale * self.linear(points)).sin()
        return waves


def get_model(
    shape: Sequence[int] = (2, 256, 64, 64, 64, 1), scale: float = 1.0, spread: float = 1.0, sigmoid: bool = False
) -> nn.Module:
    """Points (N, 2), in pixels, to the logits (N, 1) of a wall, through layers of the widths in `shape`.

    scale: the frequency of the sines; for a plan that is ten times as wide as the default of 160 pixels, a tenth.
    spread: multiplies the first layer's initial weights. With a `scale` that is as much smaller, the map starts the
        same, but the gradients of that layer no longer dwarf the others, so that nodes agree in far fewer rounds.
    sigmoid: return probabilities, for losses such as mse.
    """
    if not isinstance(shape, (list, tuple)) or len(shape) < 3 or (shape[0], shape[-1]) != (2, 1):
        raise OptionsError(f"model 'density': shape is {shape}, give widths from 2 to 1, such as [2, 256, 64, 1]")
    widths = [whole("density", "a width in shape", width, 1) for width in shape]
    layers: list[nn.Module] = [
        Sine(widths[0], widths[1], non_negative("density", "scale", scale), non_negative("density", "spread", spread))
    ]
    for inputs, outputs in pairwise(widths[1:]):
        layers += [nn.ReLU(), nn.Linear(inputs, outputs)]
    return nn.Sequential(*layers, *([nn.Sigmoid()] if yes_or_no("density", "sigmoid", sigmoid) else []))


def get_datasets() -> tuple[Any, Any]:
    """The scans of four robots in a generated plan, and scans at random places to validate on."""
    from nnlo.lidar import LidarOptions, Survey  # imports scipy and networkx, which takes long

    survey = Survey(LidarOptions())
    return survey.train, survey.validation


get_model.defaults = {  # type: ignore[attr-defined]
    "optimizer": "adam",
    "lr": 2e-3,
    "batch": 500,
    "epochs": 5,
    "loss": "binary_crossentropy",
}
