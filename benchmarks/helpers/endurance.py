"""Long jobs on real ranks, with the memory, the descriptors and the time of each of their epochs or runs."""

from __future__ import annotations

import os
import statistics
import time
from functools import partial
from typing import Any

import psutil
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import nnlo

BATCH = 4
OPTIONS: dict[str, Any] = {"split_batches": True, "verbose": False}


class Meter:
    """Measures all ranks from one of them, since callbacks run only on rank 0. Every rank has to create it."""

    def __init__(self, comm: Any) -> None:
        self._processes = [psutil.Process(pid) for pid in comm.allgather(os.getpid())]
        self._series: dict[str, list[float]] = {}
        self._since = time.perf_counter()

    def record(self) -> None:
        """Call this after each epoch or run."""
        values = {"milliseconds": 1000 * (time.perf_counter() - self._since)}
        for rank, process in enumerate(self._processes):
            values[f"MiB of rank {rank}"] = process.memory_info().rss / 2**20
            values[f"descriptors of rank {rank}"] = process.num_fds()
        for name, value in values.items():
            self._series.setdefault(name, []).append(value)
        self._since = time.perf_counter()

    def compare_tenths(self) -> dict[str, tuple[float, float]]:
        """The medians of the second tenth and of the last."""
        medians = {}
        for name, values in self._series.items():
            tenth = max(1, len(values) // 10)
            medians[name] = (statistics.median(values[tenth : 2 * tenth]), statistics.median(values[-tenth:]))
        return medians


def make_data(batches: int) -> TensorDataset:
    features = torch.randn(batches * BATCH, 8, generator=torch.Generator().manual_seed(0))
    return TensorDataset(features, (features[:, 0] > 0).long())


def make_wide_model() -> nn.Module:
    """A model of 1 MiB, so that models which are not freed show in the memory."""
    return nn.Sequential(nn.Linear(8, 24_000), nn.Linear(24_000, 2))


def fit_with_curve(meter: Meter, epochs: int, batches: int, is_in_model: bool = True, **options: Any) -> None:
    """Train with a callback that keeps the loss curve. In the model, every checkpoint has to store it."""

    class KeepCurve(nnlo.Callback):
        def on_epoch_end(self, epoch: int, logs: dict[str, Any]) -> None:
            curve.append(logs["loss"])
            meter.record()

    model: Any = nn.Linear(8, 2)
    curve: list[float] = []
    model.curve = curve if is_in_model else []
    nnlo.fit(model, make_data(batches), batch=BATCH, epochs=epochs, callbacks=[KeepCurve()], **OPTIONS, **options)


def run_steps(meter: Meter, steps: int) -> None:
    epochs = min(steps, 100)
    fit_with_curve(meter, epochs, steps // epochs)


def run_epochs(meter: Meter, epochs: int, is_in_model: bool = False) -> None:
    fit_with_curve(meter, epochs, 1, is_in_model, checkpoint="checkpoints", checkpoint_interval=1)


def run_fits(meter: Meter, runs: int) -> None:
    for _ in range(runs):
        nnlo.fit(make_wide_model(), make_data(2), optimizer="adam", batch=BATCH, epochs=1, **OPTIONS)
        meter.record()


def run_loops(meter: Meter, runs: int) -> None:
    for _ in range(runs):
        with nnlo.init(**OPTIONS) as run:
            model = make_wide_model()
            optimizer = torch.optim.Adam(model.parameters())
            model, optimizer, loader = run.prepare(model, optimizer, DataLoader(make_data(2), BATCH))
            for features, labels in loader:
                optimizer.zero_grad()
                run.backward(nn.functional.cross_entropy(model(features), labels))
                optimizer.step()
        meter.record()


#: Each job, its length, and its length with --quick.
JOBS = {
    "steps": (run_steps, 100_000, 1000),
    "epochs": (run_epochs, 10_000, 30),
    "curve-epochs": (partial(run_epochs, is_in_model=True), 10_000, 30),
    "fits": (run_fits, 300, 10),
    "loops": (run_loops, 300, 10),
}


def measure_job(name: str, length: int) -> dict[str, tuple[float, float]] | None:
    """Run a job in the working directory, on every rank; returns `Meter.compare_tenths` on rank 0."""
    from mpi4py import MPI

    meter = Meter(MPI.COMM_WORLD)
    JOBS[name][0](meter, length)
    MPI.COMM_WORLD.barrier()  # no rank may end while another measures it
    return None if MPI.COMM_WORLD.rank else meter.compare_tenths()
