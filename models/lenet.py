"""LeNet-5 for square images: 61,706 parameters for 28x28 pixels in grey and 10 classes."""

from __future__ import annotations

from typing import Any

from torch import Tensor, nn

from nnlo.models._checks import one_of, whole
from nnlo.models._images import as_maps, params_from_data

#: The size that the network was designed for; smaller images are padded to it.
SIDE = 32
ACTIVATIONS: dict[str, type[nn.Module]] = {"tanh": nn.Tanh, "relu": nn.ReLU}
POOLINGS: dict[str, type[nn.Module]] = {"mean": nn.AvgPool2d, "max": nn.MaxPool2d}


class LeNet(nn.Module):
    """Images (N, size, size, channels) to logits (N, classes): two pooled convolutions and three dense layers."""

    def __init__(self, size: int, channels: int, classes: int, activation: nn.Module, pool: nn.Module) -> None:
        super().__init__()
        self.size = size
        padding = max(0, SIDE - size + 1) // 2
        side = ((size + 2 * padding - 4) // 2 - 4) // 2
        self.activation = activation
        self.pool = pool
        self.conv1 = nn.Conv2d(channels, 6, 5, padding=padding)
        self.conv2 = nn.Conv2d(6, 16, 5)
        self.dense1 = nn.Linear(16 * side * side, 120)
        self.dense2 = nn.Linear(120, 84)
        self.output = nn.Linear(84, classes)

    def forward(self, images: Tensor) -> Tensor:
        maps = as_maps(images, self.size, self.conv1.in_channels, self.conv1.weight.dtype)
        maps = self.pool(self.activation(self.conv1(maps)))
        maps = self.pool(self.activation(self.conv2(maps)))
        hidden = self.activation(self.dense1(maps.flatten(1)))
        logits: Tensor = self.output(self.activation(self.dense2(hidden)))
        return logits


def get_model(
    size: int = 28, channels: int = 1, classes: int = 10, activation: str = "tanh", pooling: str = "mean"
) -> nn.Module:
    """LeNet-5 with the `activation` tanh or relu, and the `pooling` mean or max.

    `size`, `channels` and `classes` are taken from the training files unless they are given.
    """
    name = "lenet"
    return LeNet(
        whole(name, "size", size, 1),
        whole(name, "channels", channels, 1),
        whole(name, "classes", classes, 1),
        one_of(name, "activation", activation, ACTIVATIONS)(),
        one_of(name, "pooling", pooling, POOLINGS)(2),
    )


def _parameter_range() -> list[Any]:
    from skopt.space import Categorical

    return [Categorical(list(ACTIVATIONS), name="activation"), Categorical(list(POOLINGS), name="pooling")]


get_model.defaults = {  # type: ignore[attr-defined]
    "optimizer": "adam",
    "lr": 1e-3,
    "loss": "categorical_crossentropy",
}
get_model.parameter_range = _parameter_range  # type: ignore[attr-defined]
get_model.params_from_data = params_from_data  # type: ignore[attr-defined]
get_model.data_sets = ("mnist", "digits")  # type: ignore[attr-defined]
