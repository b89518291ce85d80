"""For `data.py --long-lists`: the processor time and the opens of the second epoch over many files.

With `--megabytes 1200`, each of the 600 files just fills a shard; files of nearly that size are opened twice. With
6,000 files, nnlo's checks at each opening take most of the time. With BatchNorm, the buffer grows to 256 MiB, for
stretches of half a file.
"""

from __future__ import annotations

import json
import tempfile
import time
from collections import Counter
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import patch

import h5py
import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn

import nnlo
from helpers.launch import ranks_of
from nnlo.comm import world_comm
from nnlo.data.buffer import ShuffleBuffer
from nnlo.data.hdf5.files import open_file
from nnlo.training.job import BUFFER_BYTES

FEATURES = 1024
CLASSES = 10
BATCH = 500


class FileList(NamedTuple):
    """A row of the table: the number of files, how the features are stored, and whether the model has BatchNorm."""

    files: int
    compression: str | None = None
    has_norm: bool = False


LISTS = {
    "20 files": FileList(20),
    "600 files": FileList(600),
    "6,000 files": FileList(6000),
    "600 files, lzf": FileList(600, compression="lzf"),
    "600 files, BatchNorm": FileList(600, has_norm=True),
}
_HEADINGS = (
    "the loop, seconds",
    "one process: time / loop, unsplit",
    "split",
    "opens of a file, split",
    "all ranks: time of reading / loop",
    "opens of a file",
)


def write_files(folder: Path, megabytes: int, files: int, compression: str | None) -> None:
    """Write sparse samples with unsorted labels."""
    samples = max(BATCH, megabytes * 250)
    files = min(files, samples // 50)
    rows = samples // files
    rng = np.random.default_rng(0)
    features = (rng.integers(30, size=(rows, FEATURES), dtype="u1") == 0).astype("f4")
    for number in range(files):
        with h5py.File(folder / f"{number:04}.h5", "w") as file:
            file.create_dataset("features", data=features, compression=compression)
            file["labels"] = rng.integers(CLASSES, size=rows)


def add_norm(linear: nn.Linear, has_norm: bool) -> nn.Module:
    """The model: the linear layer, and with `has_norm` BatchNorm after it."""
    return nn.Sequential(linear, nn.BatchNorm1d(CLASSES)) if has_norm else linear


def time_loop(files: list[Path], rows: int, has_norm: bool) -> float:
    """The processor time of a plain loop's second epoch. It shuffles as many whole files as fill nnlo's buffer."""
    model = add_norm(nn.Linear(FEATURES, CLASSES), has_norm)
    optimizer = torch.optim.Adam(model.parameters())
    at_once = -(-BUFFER_BYTES // (rows * FEATURES * 4))
    for _ in range(2):
        began = time.process_time()
        order = np.random.permutation(len(files))
        for first in range(0, len(files), at_once):
            parts = []
            for number in order[first : first + at_once]:
                with h5py.File(files[number]) as file:
                    parts.append((file["features"][:], file["labels"][:]))
            x, y = (torch.from_numpy(np.concatenate(arrays)) for arrays in zip(*parts, strict=True))
            for batch in torch.randperm(len(x)).split(BATCH):
                optimizer.zero_grad()
                F.cross_entropy(model(x[batch]), y[batch]).backward()
                optimizer.step()
    return time.process_time() - began


def measure_fit(files: list[Path], rows: int, has_norm: bool, **options: Any) -> dict[str, float]:
    """What all ranks together spend on the second epoch: processor `time`, that of `reading`, and `opens` of a file."""
    totals = Counter[str]()
    reading = [0.0]
    at_start: dict[int, np.ndarray] = {}
    read_window = ShuffleBuffer._read

    def read_timed(*arguments: Any) -> Any:
        began = time.thread_time()
        memory = read_window(*arguments)
        reading[0] += time.thread_time() - began
        return memory

    def open_counted(file: str) -> Any:
        totals["opens"] += 1
        return open_file(file)

    class Watched(nn.Linear):
        def forward(self, x: Tensor) -> Tensor:
            info = nnlo.get_worker_info()
            if info and info.epoch not in at_start:
                at_start[info.epoch] = np.array([time.process_time(), reading[0], totals["opens"] / len(files)])
            return super().forward(x)

    model = add_norm(Watched(FEATURES, CLASSES), has_norm)
    rounds = 2 * -(-len(files) * rows // BATCH) + 1  # up to the first step of the third epoch
    with patch.object(ShuffleBuffer, "_read", read_timed), patch("nnlo.data.hdf5.files.open_file", open_counted):
        nnlo.fit(model, files, batch=BATCH, rounds=rounds, verbose=False, **options)
    spent = world_comm().allreduce(at_start[2] - at_start[1])
    return dict(zip(("time", "reading", "opens"), spent.tolist(), strict=True))


def measure_on_ranks(folder: Path, has_norm: bool) -> None:
    """Runs on each rank of a launch. Rank 0 prints the results."""
    files = sorted(folder.glob("*.h5"))
    with h5py.File(files[0]) as file:
        rows = len(file["labels"])
    results: dict[str, Any] = {"split": measure_fit(files, rows, has_norm, split_batches=True)}
    if world_comm().size == 1:
        results["unsplit"] = measure_fit(files, rows, has_norm, mode="downpour")
        results["loop"] = time_loop(files, rows, has_norm)
    if world_comm().rank == 0:
        print(json.dumps(results), flush=True)


def print_long_lists(script: str, megabytes: int, ranks: int, only: str) -> None:
    """Print a row for each list whose name has `only` in it."""
    print(f"| | {' | '.join(_HEADINGS)} |")
    print("| --- " * (len(_HEADINGS) + 1) + "|")
    for name in (name for name in LISTS if only in name):
        listed = LISTS[name]
        flags = ["--long-lists", "--batchnorm"] if listed.has_norm else ["--long-lists"]
        with tempfile.TemporaryDirectory() as folder:
            write_files(Path(folder), megabytes, listed.files, listed.compression)
            alone, together = (ranks_of(script, count, folder, *flags) for count in (1, ranks))
        loop = alone["loop"]
        cells = [loop, alone["unsplit"]["time"] / loop, alone["split"]["time"] / loop, alone["split"]["opens"]]
        cells += [together["split"]["reading"] / loop, together["split"]["opens"]]
        print(f"| {name} | {' | '.join(f'{cell:.1f}' for cell in cells)} |", flush=True)
