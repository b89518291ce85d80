"""Models in float64 with all kinds of BatchNorm layers, and their data."""

from __future__ import annotations

import torch
import torch.nn.functional as F
from torch import nn
from torch.nn.utils.parametrizations import weight_norm
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, TensorDataset


class NormAndTanh(nn.BatchNorm1d):
    def forward(self, x):
        return super().forward(x).tanh()


class SyncNormAndTanh(nn.SyncBatchNorm):
    def forward(self, x):
        return super().forward(x).tanh()


class Functional(nn.BatchNorm1d):
    """Calls the function itself, with a weight of its own, and changes the result in place."""

    def forward(self, x):
        weight = self.weight.exp()
        return F.batch_norm(x, self.running_mean, self.running_var, weight, training=self.training).relu_()


class Builtin(nn.BatchNorm1d):
    def forward(self, x):
        return torch.batch_norm(x, None, self.bias, self.running_mean, self.running_var, True, 0.3, 1e-3, False)


class Frozen(nn.BatchNorm1d):
    def train(self, mode=True):
        return super().train(False)


class Around(nn.Module):
    """Calls `function(layer, x)`."""

    def __init__(self, layer, function):
        super().__init__()
        self.layer = layer
        self.function = function

    def forward(self, x):
        return self.function(self.layer, x)


def as_image(layer, x):
    return layer(x.view(-1, 2, 2, 2).contiguous(memory_format=torch.channels_last)).flatten(1)


def on_some_rows(layer, x):
    """Many parts have no such row."""
    rows = x[:, 0] > 0.2
    return x.index_put((rows,), layer(x[rows].view(-1, 2, 4)).flatten(1))


#: Each makes a module from 8 features to 8.
LAYERS = {
    "plain": lambda: nn.BatchNorm1d(8),
    "subclass": lambda: NormAndTanh(8),
    "subclass of SyncBatchNorm": lambda: SyncNormAndTanh(8),
    "F.batch_norm": lambda: Functional(8),
    "torch.batch_norm": lambda: Builtin(8),
    "no momentum": lambda: nn.BatchNorm1d(8, momentum=None),
    "not affine": lambda: nn.BatchNorm1d(8, affine=False),
    "no running statistics": lambda: nn.BatchNorm1d(8, track_running_stats=False),
    "eval mode": lambda: Frozen(8).eval(),
    "eval mode without running statistics": lambda: Frozen(8, track_running_stats=False).eval(),
    "parametrized": lambda: weight_norm(nn.BatchNorm1d(8)),
    "twice": lambda: Around(nn.BatchNorm1d(8), lambda layer, x: layer(layer(x).tanh())),
    "channels last": lambda: Around(nn.BatchNorm2d(2), as_image),
    "empty inputs": lambda: Around(nn.BatchNorm1d(2), on_some_rows),
    "far from 0": lambda: Around(nn.BatchNorm1d(8), lambda layer, x: layer(x + 1e4)),
    "checkpointed": lambda: Around(NormAndTanh(8), lambda layer, x: checkpoint(layer, x, use_reentrant=False)),
    "reentrant": lambda: Around(NormAndTanh(8), lambda layer, x: checkpoint(layer, x, use_reentrant=True)),
}


def network(name="plain"):
    """Its first layer's input needs no gradient."""
    torch.manual_seed(0)
    return nn.Sequential(nn.BatchNorm1d(6), nn.Linear(6, 8), LAYERS[name](), nn.Tanh(), nn.Linear(8, 3)).double()


def batches(size=11, samples=25):
    """By default, three workers get unequal parts, and only one gets a part of the last batch."""
    x = torch.randn(samples, 6, dtype=torch.float64, generator=torch.Generator().manual_seed(1))
    return DataLoader(TensorDataset(x, x[:, :3].argmax(1)), size)


def penalize_gradient(model, batch):
    """A loss with a gradient penalty."""
    x = batch[0].clone().requires_grad_()
    output = model(x)
    [gradient] = torch.autograd.grad(output.tanh().sum(), x, create_graph=True)
    return F.cross_entropy(output, batch[1]) + 0.1 * gradient.square().sum(1).mean()


def assert_exact(state, expected):
    torch.testing.assert_close(state, expected, atol=1e-9, rtol=1e-9)


def assert_plain(model):
    """That no layer has a method of its own."""
    assert not [name for layer in model.modules() for name in vars(layer) if name == "forward" or name[:2] == "__"]
