"""Workers hang in their fourth batch: stalling.py TRANSPORT HOW ... says how the ranks from 2 on do.

In Python's sleep, held in C code that lets no Python run, or stopped, so that nothing of the process runs.
"""

from __future__ import annotations

import ctypes
import os
import signal
import sys
import time
from typing import Any

import numpy as np
import torch
from mpi4py import MPI
from torch import nn

from nnlo import Algo, Data, ModelBuilder, MPIManager

HOW = {
    "sleep": lambda: time.sleep(60),
    "held": lambda: ctypes.PyDLL(None).sleep(60),
    "stopped": lambda: os.kill(os.getpid(), signal.SIGSTOP),
}
HANGING = {rank: HOW[how] for rank, how in enumerate(sys.argv[2:], 2)}


class Samples(Data):
    def load_data(self, file: str) -> tuple[np.ndarray, np.ndarray]:
        return np.ones((256, 1), "float32"), np.ones((256, 1), "float32")


class Hanging(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.linear, self.batches = nn.Linear(1, 1), 0

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        self.batches += self.training
        if self.batches == 4 and MPI.COMM_WORLD.rank in HANGING:
            HANGING[MPI.COMM_WORLD.rank]()
        time.sleep(0.02)
        output: torch.Tensor = self.linear(x)
        return output


class Builder(ModelBuilder):
    def build_model(self) -> nn.Module:
        return Hanging()


def main(**options: Any) -> None:
    comm, algo = MPI.COMM_WORLD, Algo("sgd", loss="mse")
    options.setdefault("split_batches", False)  # Downpour
    manager = MPIManager(comm, Samples(8), algo, Builder(comm), 2, ["all"], None, output=None, **options)
    history = manager.train()
    if history is not None:
        print(
            history["outcome"], [one["rank"] for one in history["lost"]], history["epochs"][-1]["samples"], flush=True
        )


main(stall_timeout=2.0, transport=sys.argv[1])
