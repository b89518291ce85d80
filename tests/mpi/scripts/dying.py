"""Trains while ranks die: dying.py FOLDER SETTINGS, where SETTINGS is JSON.

{"kills": [[rank, step, whom], ...], "signal": number, "algo": {...}, "manager": {...}, "inside": rank}: at that step of
its own a rank sends this signal to another one, or to itself; rank 0 when the training is over; the rank `inside` dies
when it is to take its third step of the centre weights. Sample n takes 1 off weight n each time that it is trained on.
Rank 0 leaves found.json, and a worker RANK.trains once its first steps are done.
"""

from __future__ import annotations

import itertools
import json
import os
import signal
import sys
import time
from pathlib import Path
from typing import Any

import numpy as np
import torch
from mpi4py import MPI
from torch import nn

from nnlo import Algo, Callback, Data, ModelBuilder, MPIManager
from nnlo.algos.downpour import Downpour

SAMPLES, BATCH = 384, 8
COMM = MPI.COMM_WORLD
FOLDER, SETTINGS = Path(sys.argv[1]), json.loads(sys.argv[2])


class Samples(Data):
    def load_data(self, file: str) -> tuple[np.ndarray, np.ndarray]:
        return np.arange(SAMPLES, dtype="float64")[:, None], np.full((SAMPLES, 1), -1000.0)


def kill(killer: int, now: int) -> None:
    for rank, step, whom in SETTINGS["kills"]:
        if (rank, step) == (killer, now):
            os.kill(int((FOLDER / str(whom)).read_text()), SETTINGS["signal"])


def die_inside() -> None:
    """Kill this rank while it holds the lock of the shared centre weights."""
    whole, steps = Downpour.step, itertools.count()

    def step(*args: Any) -> torch.Tensor:
        if next(steps) == 2:
            os.kill(os.getpid(), signal.SIGKILL)
        return whole(*args)

    Downpour.step = step  # type: ignore[method-assign]


class Last(Callback):
    def on_train_end(self, logs: dict[str, float]) -> None:
        kill(0, 0)


class Mortal(nn.Module):
    """Output n is w[n] for sample n."""

    def __init__(self) -> None:
        super().__init__()
        self.w = nn.Parameter(torch.zeros(SAMPLES, dtype=torch.float64))
        self.steps = 0

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        output = self.w[x[:, 0].long()].unsqueeze(1)
        if self.training and output.requires_grad:  # without a backward pass, the model is only tried
            output.register_hook(self.on_backward)
        return output

    def on_backward(self, gradient: torch.Tensor) -> None:
        if self.steps == 5:
            (FOLDER / f"{COMM.rank}.trains").touch()
        kill(COMM.rank, self.steps)
        self.steps += 1
        time.sleep(0.01)  # so that no rank has done everything before the others begin


class Builder(ModelBuilder):
    def build_model(self) -> nn.Module:
        return Mortal()


def main() -> None:
    (FOLDER / str(COMM.rank)).write_text(str(os.getpid()))
    if SETTINGS.get("inside") == COMM.rank:
        die_inside()
    algo = Algo(**{"loss": "mae", "metrics": ()} | (SETTINGS["algo"] or {"optimizer": "sgd", "lr": BATCH}))
    given = {"num_epochs": 2, "output": None, "callbacks": [Last()]} | SETTINGS["manager"]
    given.setdefault("split_batches", False)  # Downpour, unless `algo` has a mode
    manager = MPIManager(COMM, Samples(BATCH), algo, Builder(COMM), train_list=["all"], val_list=None, **given)
    history = manager.train()
    if history is not None and manager.model is not None:
        weights = manager.model.state_dict()["w"].tolist()
        (FOLDER / "found.json").write_text(json.dumps({"w": weights, "history": history}))


main()
