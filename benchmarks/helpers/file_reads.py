"""For `data.py --reading`: counts the bytes, opens and calls of `load_data` of one epoch with its set-up.

With 4 GB of gzipped images in one file, eight ranks read the file about twice. Its chunks span so many images that the
shuffle buffer has fewer shards than there are ranks.
"""

from __future__ import annotations

import gc
import json
import math
import re
import tempfile
import time
from collections import Counter
from pathlib import Path
from typing import Any
from unittest.mock import patch

import h5py
import numpy as np
import psutil
from torch import nn

import nnlo
from helpers.launch import ranks_of
from nnlo.comm import world_comm
from nnlo.data.hdf5.files import open_file
from nnlo.runtime.memory import release_freed_memory

#: The shape of a sample, the number of files, and the batch size.
KINDS = {
    "images": ((64, 64, 3), 1, 128),
    "volumes": ((32, 32, 32), 4, 64),
    "jets": ((128, 16), 24, 1024),
    "table": ((64,), 2, 16384),
}
STORAGES: dict[str, dict[str, Any]] = {
    "contiguous": {},
    "gzip": {"compression": "gzip", "compression_opts": 1},
    "lzf": {"compression": "lzf"},
    "appended": {},
}
LOADED = "images, load_data"
LOADED_FILES = 16


class WholeFiles(nnlo.Data):
    """Counts its calls of `load_data` in `loads`, which its copies share."""

    def __init__(self, batch_size: int) -> None:
        super().__init__(batch_size)
        self.loads: list[str] = []

    def load_data(self, file: str) -> tuple[np.ndarray, np.ndarray]:
        self.loads.append(file)
        with h5py.File(file) as stored:
            return stored["features"][:], stored["labels"][:]


def write_files(folder: Path, megabytes: int) -> None:
    """Write sparse samples with unsorted labels, of the kind and in the way that the folder's name says."""
    kind, storage = folder.name.split(", ")
    shape, files, _ = KINDS[kind]
    files = LOADED_FILES if folder.name == LOADED else files
    rows = megabytes * 10**6 // (4 * math.prod(shape) * files)
    rng = np.random.default_rng(0)
    features = (rng.integers(30, size=(rows, *shape), dtype="u1") == 0).astype("f4")
    folder.mkdir()
    for number in range(files):
        with h5py.File(folder / f"{number:02}.h5", "w") as file:
            for name, values in {"features": features, "labels": rng.integers(10, size=rows)}.items():
                if storage == "appended":
                    sample = values.shape[1:]
                    file.create_dataset(name, (0, *sample), values.dtype, maxshape=(None, *sample)).resize(rows, 0)
                    file[name][:] = values
                else:
                    file.create_dataset(name, data=values, **STORAGES.get(storage, {}))


def read_peak_mib() -> float:
    return int(re.findall(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())[0]) / 1024


def count_epoch(folder: Path) -> dict[str, float]:
    """Train for one epoch on all ranks. Bytes and loads are those of all ranks together, the rest the most of one."""
    shape, _, batch = KINDS[folder.name.split(", ")[0]]
    files = sorted(folder.glob("*.h5"))
    data = WholeFiles(batch) if folder.name == LOADED else nnlo.H5Data(batch)
    data.set_file_names(list(map(str, files)))
    model = nn.Sequential(nn.Flatten(), nn.Linear(math.prod(shape), 10))
    gc.collect()
    release_freed_memory(1 << 30)
    Path("/proc/self/clear_refs").write_text("5")  # resets the peak
    memory = read_peak_mib()
    nbytes = psutil.Process().io_counters().read_chars
    began = time.perf_counter()
    with patch("nnlo.data.hdf5.files.open_file", side_effect=open_file) as opening:
        nnlo.fit(model, data, epochs=1, lr=1e-4, split_batches=True, verbose=False)
    seconds = time.perf_counter() - began
    nbytes = psutil.Process().io_counters().read_chars - nbytes
    opens = Counter(call.args for call in opening.call_args_list)
    comm = world_comm()
    return {
        "bytes": comm.allreduce(nbytes) / sum(file.stat().st_size for file in files),
        "opens": max(comm.allgather(max(opens.values(), default=0))),
        "loads": max(Counter(comm.allreduce(getattr(data, "loads", []))).values(), default=0),
        "memory": max(comm.allgather(read_peak_mib() - memory)),
        "seconds": seconds,
    }


def count_on_ranks(root: Path) -> None:
    """Runs on each rank of a launch: an epoch for each folder in `root`. Rank 0 prints the results."""
    samples = np.zeros((64, 2), "f4"), np.zeros(64, "i8")
    nnlo.fit(nn.Linear(2, 2), samples, epochs=1, split_batches=True, verbose=False)  # imports would count as reads
    results = {folder.name: count_epoch(folder) for folder in sorted(root.iterdir())}
    if world_comm().rank == 0:
        print(json.dumps(results), flush=True)


def print_reads(script: str, megabytes: int, ranks: int, only: str) -> None:
    """Print a table, whose cells have the figures of one rank and of several."""
    names = [*(f"{kind}, {storage}" for kind in KINDS for storage in STORAGES), LOADED]
    with tempfile.TemporaryDirectory() as root:
        for name in names:
            if only in name:
                write_files(Path(root, name), megabytes)
        alone, together = (ranks_of(script, count, root, "--reading") for count in (1, ranks))
    print(f"| 1 rank; {ranks} ranks | bytes read / stored | opens of a file | loads of a file | added MiB | seconds |")
    print("| --- | --- | --- | --- | --- | --- |")
    for name, figures in alone.items():
        cells = [f"{round(value, 2):g}; {round(together[name][key], 2):g}" for key, value in figures.items()]
        print(f"| {name} | {' | '.join(cells)} |")
