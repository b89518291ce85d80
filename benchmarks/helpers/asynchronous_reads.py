"""For `data.py --asynchronous`: what asynchronous workers read in an epoch, and what a slow one costs.

The file of 2 GB has only 16 windows of the shuffle buffer, and two workers read each window at a border between their
shares. On the virtual clock, the samples are tiny, in chunks of the same rows.

Batches that a worker already holds cannot be taken over. So a slow worker delays a short epoch most: 400 MB are only 8
batches for each worker.
"""

from __future__ import annotations

import json
import tempfile
from itertools import product
from pathlib import Path
from typing import Any
from unittest.mock import patch

import h5py
import numpy as np
import psutil
from torch import nn

import nnlo
from helpers.file_reads import KINDS, write_files
from helpers.launch import ranks_of
from nnlo.comm import world_comm
from nnlo.comm.costs import Costs
from nnlo.comm.virtual import VirtualWorld
from nnlo.training.job import BUFFER_BYTES

MODES = ("easgd", "gem")
#: A simulated sample has 8 features in float32, and a label.
TINY_BYTES = 40


def count_passes_on_ranks(folder: Path) -> None:
    """Runs on each rank of a launch: an epoch in each mode. Rank 0 prints the bytes read over the bytes stored."""
    shape, _, batch = KINDS["images"]
    [file] = folder.iterdir()
    samples = np.zeros((64, 2), "f4"), np.zeros(64, "i8")
    passes = {}
    for mode in MODES:
        options = {"mode": mode, "epochs": 1, "verbose": False}
        nnlo.fit(nn.Linear(2, 2), samples, batch=2, **options)  # imports would count as reads
        model = nn.Sequential(nn.Flatten(), nn.Linear(np.prod(shape), 10))
        before = psutil.Process().io_counters().read_chars
        nnlo.fit(model, [str(file)], batch=batch, **options)
        nbytes = psutil.Process().io_counters().read_chars - before
        passes[mode] = world_comm().allreduce(nbytes) / file.stat().st_size
    if world_comm().rank == 0:
        print(json.dumps(passes), flush=True)


def simulate_epoch(megabytes: int, workers: int, mode: str, slowdown: int, has_shares: bool) -> tuple[float, float]:
    """The passes and the seconds of an epoch on the virtual clock, where reading takes no time.

    The samples are tiny, but the file, its chunks and the shuffle buffer have as many of them as with the images.
    """
    shape, _, batch = KINDS["images"]
    image_bytes = 4 * int(np.prod(shape))
    rows = megabytes * 10**6 // image_bytes
    decoded = []

    class Counted(nnlo.H5Data):
        def read_spans(self, file: str, spans: Any) -> Any:
            decoded.extend({row // chunk_rows for span in spans for row in range(*span)})
            return super().read_spans(file, spans)

        def fill_spans(self, file: str, spans: Any, x: Any, y: Any) -> None:
            decoded.extend({row // chunk_rows for span in spans for row in range(*span)})
            super().fill_spans(file, spans, x, y)

    costs = Costs(compute=lambda peer, samples: samples * 1e-3 * (slowdown if peer == 1 else 1))
    with (
        tempfile.TemporaryDirectory() as root,
        patch("nnlo.data.buffer.KEPT_BYTES", 0),
        patch("nnlo.manager.data_setup.buffers.BUFFER_BYTES", BUFFER_BYTES // image_bytes * TINY_BYTES),
        patch("nnlo.manager.order.sample_order._allows_shares", return_value=has_shares),
    ):
        with h5py.File(f"{root}/tiny.h5", "w") as file:
            chunk_rows = file.create_dataset("images", (rows, *shape), "f4", chunks=True).chunks[0]
            del file["images"]
            file.create_dataset("features", data=np.ones((rows, 8), "f4"), chunks=(chunk_rows, 2), compression="gzip")
            file["labels"] = np.arange(rows) % 2
        data = Counted(batch)
        data.set_file_names([f"{root}/tiny.h5"])
        world = VirtualWorld(workers + 1, costs=costs)
        history = nnlo.fit(nn.Linear(8, 2), data, mode=mode, epochs=1, comm=world, verbose=False)
    return len(decoded) / len(set(decoded)), history["epochs"][-1]["seconds"]


def print_passes(script: str, megabytes: int, workers: int) -> None:
    with tempfile.TemporaryDirectory() as root:
        folder = Path(root, "images, gzip")
        write_files(folder, megabytes)
        for mode, passes in ranks_of(script, workers + 1, folder, "--asynchronous").items():
            print(f"{mode}, {workers} workers, {megabytes} MB: {passes:.2f} passes", flush=True)
    for mode, slowdown, has_shares in product(MODES, (1, 3), (True, False)):
        passes, seconds = simulate_epoch(megabytes, workers, mode, slowdown, has_shares)
        print(f"virtual clock, {mode}, {slowdown=}, {has_shares=}: {passes:.2f} passes, {seconds:.2f} s", flush=True)
