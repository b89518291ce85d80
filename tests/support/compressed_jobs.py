"""Trainings with compressed updates, and the equation of each codec in plain torch."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from nnlo import Algo
from nnlo.algos.base import InitContext
from nnlo.comm.virtual import VirtualWorld
from nnlo.tensors.flat import Layout
from nnlo.training.seeds import SeedPurpose, derive_seed
from tests.support.codecs import tensors
from tests.support.jobs import Batch, Batches, Run, cut, labelled, train_here

LR, EPOCHS, SEED = 0.25, 3, 11
SIZES = (16,) * 8 + (4,)
Reference = Callable[[Tensor, Layout, int], Tensor]
"""C(p): of a vector, its layout and the number of vectors before it."""


def perceptron() -> nn.Module:
    torch.manual_seed(2)
    return nn.Sequential(nn.Linear(8, 6), nn.Tanh(), nn.Linear(6, 4)).double()


def normalised() -> nn.Module:
    torch.manual_seed(2)
    return nn.Sequential(nn.Linear(8, 6), nn.BatchNorm1d(6), nn.Linear(6, 4)).double()


def data(sizes: Sequence[int] = SIZES) -> list[Batch]:
    x, y = labelled(sum(sizes))
    return cut(x.astype("float64"), y, sizes)


def layout() -> Layout:
    return Layout.of(perceptron())


def half(p: Tensor, layout: Layout, step: int) -> Tensor:
    return p.half().double()


def signs(p: Tensor, layout: Layout, step: int) -> Tensor:
    parts = [part.abs().sum() / part.numel() * (1 - 2 * (part < 0).double()) for part in tensors(layout, p)]
    return torch.cat([part.flatten() for part in parts])


def bins(p: Tensor, layout: Layout, step: int) -> Tensor:
    """4 bits: seven levels on either side of 0."""
    steps = [part.abs().max() / 7 for part in tensors(layout, p)]
    parts = [width * torch.floor(part / width + 0.5) for part, width in zip(tensors(layout, p), steps, strict=True)]
    return torch.cat([part.flatten() for part in parts])


def largest(p: Tensor, layout: Layout, step: int) -> Tensor:
    """A tenth."""
    return torch.where(p.abs() >= p.abs().sort().values[-round(0.1 * len(p))], p, 0.0)


def stochastic(p: Tensor, layout: Layout, step: int) -> Tensor:
    """Five levels on either side of 0, by the stream of worker 1."""
    draws = np.random.default_rng((InitContext(1, 1, layout, derive_seed(SEED, SeedPurpose.ALGORITHM)).stream, step))
    parts = []
    for part in tensors(layout, p):
        width = part.norm() / 5
        below = torch.floor(part / width)
        more = torch.from_numpy(draws.random(part.numel())).view(part.shape) < part / width - below
        parts.append(width * (below + more))
    return torch.cat([part.flatten() for part in parts])


CODECS: dict[str, tuple[Reference, bool]] = {
    "fp16": (half, False),
    "sign": (signs, True),
    "bins:bits=4": (bins, True),
    "topk:ratio=0.1": (largest, True),
    "qsgd:levels=5": (stochastic, False),
}
"""The equations of each codec, and whether it has feedback by itself."""


def gradient(module: nn.Module, batch: Batch) -> Tensor:
    x, y = map(torch.from_numpy, batch)
    found = torch.autograd.grad(nn.functional.cross_entropy(module(x), y), list(module.parameters()))
    return torch.cat([part.flatten() for part in found])


def trained(workers: int, algo: Algo, batches: Sequence[Batch], **options: Any) -> Run:
    make = options.pop("make", perceptron)
    return train_here(VirtualWorld(workers + 1), Batches(batches), algo, make, epochs=EPOCHS, seed=SEED, **options)


def close(found: dict[str, Tensor], expected: dict[str, Tensor]) -> None:
    for name, value in expected.items():
        torch.testing.assert_close(found[name], value, rtol=0, atol=1e-9)


ALL = {"none": 82 * 8, "fp16": 82 * 2, "sign": 4 * 8 + 11, "bins:bits=4": 4 * 8 + 41, "topk:ratio=0.1": 8 * 12}
"""The bytes of a perceptron's update: 48 + 6 + 24 + 4 numbers of 8 bytes in four tensors."""
