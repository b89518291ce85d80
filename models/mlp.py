"""A plain network of dense layers, for any input that can be flattened."""

from __future__ import annotations

from typing import Any

from torch import nn

from nnlo.models._checks import share, whole


def get_model(
    hidden: int = 64, layers: int = 1, inputs: int = 784, classes: int = 10, dropout: float = 0.0
) -> nn.Module:
    """Samples of `inputs` numbers, in any shape (N, ...), to logits (N, classes).

    There are `layers` hidden layers of `hidden` units; without any, this is softmax regression. Each is
    followed by `dropout`, 0 to 1.
    """
    units = whole("mlp", "hidden", hidden, 1)
    width = whole("mlp", "inputs", inputs, 1)
    rate = share("mlp", "dropout", dropout)
    modules: list[nn.Module] = [nn.Flatten()]
    for _ in range(whole("mlp", "layers", layers, 0)):
        modules += [nn.Linear(width, units), nn.Sequential(nn.ReLU(), nn.Dropout(rate)) if rate else nn.ReLU()]
        width = units
    return nn.Sequential(*modules, nn.Linear(width, whole("mlp", "classes", classes, 1)))


def _parameter_range() -> list[Any]:
    from skopt.space import Integer

    return [Integer(8, 512, name="hidden"), Integer(0, 4, name="layers")]


get_model.defaults = {  # type: ignore[attr-defined]
    "optimizer": "adam",
    "lr": 1e-3,
    "batch": 100,
    "epochs": 3,
    "loss": "categorical_crossentropy",
}
get_model.parameter_range = _parameter_range  # type: ignore[attr-defined]
get_model.data_sets = ("mnist", "digits")  # type: ignore[attr-defined]
