"""Trainings of gossip modes in which every node has a linear problem of its own."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from nnlo import Algo, Data
from tests.support.jobs import Array, Batch

NODES, INPUTS = 5, 4
MODES: dict[str, dict[str, Any]] = {
    "dsgd": {"lr": 0.05, "graph": "wheel"},
    "dsgt": {"lr": 0.05, "graph": "one-peer-exponential"},
    "dinno": {"lr": 0.01, "optimizer": "adam", "rho": 0.1},
    "prox-pda": {"lr": 0.5, "prox_beta": 3.0},
    "next": {"lr": 0.3, "next_steps": 2, "next_l1": 0.01, "next_mu": 0.1},
    "choco": {"lr": 0.05, "compress": "topk:ratio=0.5", "choco_gamma": 0.4},
}


class Own(Data):
    """Each node makes its own batches, `sizes` of them by its number: no two are alike."""

    shards_itself = True

    def __init__(self, batches: list[list[Batch]]) -> None:
        super().__init__(4)
        self.batches = batches

    def count_data(self) -> int:
        return sum(len(y) for _, y in self.batches[self.worker])

    def generate_data(self) -> Iterator[tuple[Array, Array]]:
        yield from self.batches[self.worker]


def batches(counts: list[int], seed: int = 2) -> list[list[Batch]]:
    """So many batches of 4 samples for each node, of a linear map that is another one on each."""
    rng = np.random.default_rng(seed)

    def some(target: Array) -> Batch:
        x = rng.normal(size=(4, INPUTS))
        return x, x @ target

    targets = rng.normal(size=(len(counts), INPUTS, 1))
    return [[some(target) for _ in range(count)] for count, target in zip(counts, targets, strict=True)]


def linear() -> nn.Module:
    torch.manual_seed(3)
    return nn.Linear(INPUTS, 1, bias=False, dtype=torch.float64)


def algo_of(mode: str, **more: Any) -> Algo:
    options = {**MODES[mode], **more}
    known = {"loss": "mse", "metrics": (), "fused": False, **options}
    return Algo(known.pop("optimizer", "sgd"), mode=mode, **known)


def gradient(w: Tensor, batch: Batch) -> Tensor:
    """Of the mean square error of a batch at w, shape (INPUTS,)."""
    x, y = (torch.tensor(part) for part in batch)
    return 2 * x.T @ (x @ w - y[:, 0]) / len(y)
