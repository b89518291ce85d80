"""Kinds of model for the table of layouts. Each is a layer whose state is more than plain parameters and buffers."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.utils import prune


class Hooked(nn.Linear):
    """Damps its first training batch, unless it was loaded. So a resume differs if a worker does not run the hook."""

    is_warm = False

    def __init__(self, inputs: int, outputs: int) -> None:
        super().__init__(inputs, outputs)
        self.register_load_state_dict_post_hook(lambda module, keys: setattr(module, "is_warm", True))

    def forward(self, x: Tensor) -> Tensor:
        if self.training and not self.is_warm:
            self.is_warm = True
            x = x / 2
        return super().forward(x)


class Measured(nn.Linear):
    """Holds a metric of torchmetrics, which overrides how a module is saved, loaded and moved."""

    def __init__(self, inputs: int, outputs: int) -> None:
        from torchmetrics import MeanMetric  # here, since the quick tier collects this file without the extras

        super().__init__(inputs, outputs)
        self.mean = MeanMetric()

    def forward(self, x: Tensor) -> Tensor:
        self.mean.update(x)
        return super().forward(x)


class Pruned(nn.Linear):
    def __init__(self, inputs: int, outputs: int) -> None:
        super().__init__(inputs, outputs)
        prune.l1_unstructured(self, "weight", 0.5)


class Annealed(nn.Linear):
    """Its extra state is the number of training batches, which changes its outputs in validation too."""

    steps = 0

    def forward(self, x: Tensor) -> Tensor:
        self.steps += self.training
        return super().forward(x) * (1 + self.steps / 20)

    def get_extra_state(self) -> Tensor:
        return torch.tensor(self.steps)

    def set_extra_state(self, state: Tensor) -> None:
        self.steps = int(state)


class Tied(nn.Sequential):
    def __init__(self, inputs: int, outputs: int) -> None:
        super().__init__(nn.Linear(inputs, inputs), nn.Tanh(), nn.Linear(inputs, inputs), nn.Linear(inputs, outputs))
        self[2].weight = self[0].weight


class Recurrent(nn.LSTM):
    """Loads with `assign=True`, which replaces the parameters, and their entries in the LSTM's list of weights."""

    def forward(self, x: Tensor) -> Tensor:
        return super().forward(torch.stack([x, x]))[0][-1]

    def _load_from_state_dict(self, state: Any, prefix: str, metadata: Any, *arguments: Any) -> None:
        super()._load_from_state_dict(state, prefix, {**metadata, "assign_to_params_buffers": True}, *arguments)


class Lora(nn.Module):
    """A frozen layer with a trained adapter, which loading merges into the layer."""

    is_merged = False

    def __init__(self, inputs: int, outputs: int) -> None:
        super().__init__()
        self.base = nn.Linear(inputs, outputs).requires_grad_(False)
        self.down = nn.Linear(inputs, 2, bias=False)
        self.up = nn.Linear(2, outputs, bias=False)
        self.register_load_state_dict_post_hook(Lora._merge)

    def forward(self, x: Tensor) -> Tensor:
        return self.base(x) if self.is_merged else self.base(x) + self.up(self.down(x))

    def _merge(self, keys: Any) -> None:
        self.base.weight.data += self.up.weight.data @ self.down.weight.data
        self.is_merged = True


LAYERS = {
    "load_hook": Hooked,
    "metric": Measured,
    "pruned": Pruned,
    "extra_state": Annealed,
    "tied": Tied,
    "lstm": Recurrent,
    "lora": Lora,
}
