"""Models whose weights tell how often each sample was trained on."""

from __future__ import annotations

from typing import Any

import numpy as np
import torch
from torch import nn

import nnlo
from tests.support.jobs import Delays, Run


class OneHot(nn.Module):
    """Output n is w[n] for sample n, so that the gradient of the mean tells who was in the batch."""

    def __init__(self, samples: int) -> None:
        super().__init__()
        self.w = nn.Parameter(torch.zeros(samples, dtype=torch.float64))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.w[x[:, 0].long()].unsqueeze(1)


BATCH = 2
BATCHES = 96
SAMPLES = BATCH * BATCHES
EPOCHS = 3
X = np.arange(SAMPLES, dtype="float64")[:, None]
Y = np.full((SAMPLES, 1), -1000.0)


class Counting(OneHot):
    """Also has a buffer that counts a worker's batches: in the mean of a step, it grows by at least 1."""

    def __init__(self) -> None:
        super().__init__(SAMPLES)
        self.register_buffer("batches", torch.zeros((), dtype=torch.float64))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        self.batches += self.training
        return super().forward(x)


def count(comm: Any, model: Counting | None = None, **options: Any) -> Run:
    """Train `Counting` with the default steps."""
    model = model or Counting()
    delays = Delays()
    callbacks = [delays, *options.pop("callbacks", ())]
    options = {"optimizer": "sgd", "lr": BATCH * options.get("sync_every", 1), "scale": "auto", "warmup": 0, **options}
    options = {"epochs": EPOCHS, "batch": BATCH, "loss": "mae", **options}
    history = nnlo.fit(model, (X, Y), comm=comm, callbacks=callbacks, verbose=False, **options)
    return Run(model.state_dict(), history, delays.seen, model)


def check_each_sample_counts_once(run: Run, tolerance: float = 1e-9) -> None:
    assert (run.state["w"] + EPOCHS).abs().max() < tolerance
    for number, entry in enumerate(run.history["epochs"], 1):
        assert entry["samples"] == number * SAMPLES
        assert sum(rank["samples"] for rank in entry["ranks"].values()) == SAMPLES


def steps(run: Run) -> list[int]:
    return [entry["updates"] for entry in run.history["epochs"]]
