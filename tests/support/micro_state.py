"""Layers that change the model in their forward pass, for the tests of micro-batches."""

import copy

import torch
from torch import nn

import nnlo


class MomentumEncoder(nn.Module):
    """Moves its frozen copy before it uses it, in one of the usual spellings."""

    def __init__(self, spelling, size=8):
        super().__init__()
        self.online = nn.Linear(size, size)
        self.teacher = copy.deepcopy(self.online).requires_grad_(False)
        self.spelling = spelling
        self.register_buffer("calls", torch.tensor(0))

    def forward(self, x):
        self.calls += 1
        for slow, fast in zip(self.teacher.parameters(), self.online.parameters(), strict=True):
            if self.spelling == "data":
                slow.data.mul_(0.9).add_(fast.data, alpha=0.1)
            elif self.spelling == "assignment":
                slow.data = 0.9 * slow.data + 0.1 * fast.data
            elif self.spelling == "lerp" or self.calls % 3 == 0:
                slow.lerp_(fast.detach(), 0.1)
        return self.online(x) + self.teacher(x)


class LargeMomentumEncoder(nn.Module):
    """A `MomentumEncoder` whose weights are too large to be copied for every batch."""

    def __init__(self, spelling):
        super().__init__()
        self.encoder = MomentumEncoder(spelling, 256)

    def forward(self, x):
        return self.encoder(x.repeat(1, 32))[:, :8]


class Queue(nn.Module):
    """Keeps the mean of the gathered rows, and assigns its buffer anew."""

    def __init__(self):
        super().__init__()
        self.register_buffer("centre", torch.zeros(8))

    def forward(self, x):
        centred = x - self.centre
        self.centre = 0.5 * self.centre + 0.5 * nnlo.gather(x.detach()).mean(0)
        return centred


class Caches(nn.Module):
    """Has buffers that cannot be written or averaged, and fills others when it first needs them."""

    def __init__(self):
        super().__init__()
        self.register_buffer("links", torch.eye(8).roll(1, 0).to_sparse(), persistent=False)
        self.register_buffer("mask", torch.tensor([0.0, -torch.inf]), persistent=False)
        self.register_buffer("grown", torch.zeros(0), persistent=False)
        self.register_buffer("filled", torch.zeros(8), persistent=False)
        self.is_filled = False

    def forward(self, x):
        if not len(self.grown):
            self.grown = torch.arange(8).to(x)
        if not self.is_filled:
            self.filled.fill_(0.5)
            self.is_filled = True
        return (self.links @ x.T).T * self.filled + 0.1 * self.grown + self.mask[0]


class Decaying(nn.Linear):
    """Shrinks its trainable weight in each forward pass."""

    def forward(self, x):
        self.weight.data.mul_(0.95)
        return super().forward(x)


class RunningScale(nn.Module):
    """Computes with a buffer that it has just moved by its own samples."""

    def __init__(self):
        super().__init__()
        self.register_buffer("scale", torch.ones(8))

    def forward(self, x):
        self.scale.lerp_(x.detach().abs().mean(0), 0.3)
        return x / self.scale


#: With each, micro-batches give the result of the whole batch.
EXACT_LAYERS = {
    **{name: lambda name=name: MomentumEncoder(name) for name in ("lerp", "data", "assignment", "now and then")},
    **{f"large {name}": lambda name=name: LargeMomentumEncoder(name) for name in ("lerp", "data", "assignment")},
    "queue": Queue,
    "caches": Caches,
    "spectral norm": lambda: nn.utils.parametrizations.spectral_norm(nn.Linear(8, 8)),
    "decaying": lambda: Decaying(8, 8),
}


def build_layer(kind):
    torch.manual_seed(2)
    return kind()
