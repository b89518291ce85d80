"""For `data.py --asynchronous`: what asynchronous workers read in an epoch, and what a slow one costs."""

from __future__ import annotations

import json
import tempfile
from pathlib import Path
from unittest.mock import patch

import numpy as np
import psutil
from torch import nn

import nnlo
from helpers.file_reads import KINDS, write_files
from helpers.launch import ranks_of
from nnlo.comm import world_comm
from nnlo.comm.virtual import Costs, VirtualWorld

MODES = ("easgd", "gem")
#: The features of a simulated file, and their size.
FILE_SHAPE = (400, 3200)
FILE_MEGABYTES = 5


def count_passes_on_ranks(folder: Path) -> None:
    """Runs on each rank of a launch: an epoch in each mode. Rank 0 prints the bytes read over the bytes stored."""
    shape, _, batch = KINDS["images"]
    [file] = folder.iterdir()
    samples = np.zeros((64, 2), "f4"), np.zeros(64, "i8")
    passes = {}
    for mode in MODES:
        options = {"mode": mode, "epochs": 1, "lr": 1e-4, "verbose": False}
        nnlo.fit(nn.Linear(2, 2), samples, batch=2, **options)  # imports would count as reads
        model = nn.Sequential(nn.Flatten(), nn.Linear(np.prod(shape), 10))
        before = psutil.Process().io_counters().read_chars
        nnlo.fit(model, [str(file)], batch=batch, **options)
        nbytes = psutil.Process().io_counters().read_chars - before
        passes[mode] = world_comm().allreduce(nbytes) / file.stat().st_size
    if world_comm().rank == 0:
        print(json.dumps(passes), flush=True)


def simulate_slow_worker(megabytes: int, workers: int, has_shares: bool) -> tuple[float, float]:
    """The seconds and the passes of an epoch on the virtual clock, where reading takes no time."""
    loads = []

    class Ones(nnlo.Data):
        def load_data(self, file: str) -> tuple[np.ndarray, np.ndarray]:
            loads.append(file)
            return np.broadcast_to(np.float32(1), FILE_SHAPE), np.arange(FILE_SHAPE[0]) % 2

    files = -(-megabytes // FILE_MEGABYTES)
    data = Ones(50)
    data.set_file_names([f"part{number}" for number in range(files)])
    costs = Costs(compute=lambda peer, samples: samples * (3e-3 if peer == 1 else 1e-3))
    world = VirtualWorld(workers + 1, costs=costs)
    with patch("nnlo.manager.order.epoch_shares._allows_shares", return_value=has_shares):
        history = nnlo.fit(nn.Linear(FILE_SHAPE[1], 2), data, mode="easgd", epochs=1, comm=world, verbose=False)
    return history["epochs"][-1]["seconds"], len(loads) / files - 1  # one load counts the samples


def print_passes(script: str, megabytes: int, workers: int) -> None:
    with tempfile.TemporaryDirectory() as root:
        folder = Path(root, "images, gzip")
        write_files(folder, megabytes)
        for mode, passes in ranks_of(script, workers + 1, folder, "--asynchronous").items():
            print(f"{mode}, {workers} workers, {megabytes} MB: {passes:.2f} passes", flush=True)
    for name, has_shares in {"with shares": True, "as in version 0.9.0": False}.items():
        seconds, passes = simulate_slow_worker(megabytes, workers, has_shares)
        print(f"one worker 3 times as slow, {name}: {seconds:.2f} virtual seconds, {passes:.2f} passes", flush=True)
