"""For `data.py --lookups`: counts with strace how often all ranks open and look up each file before the first step."""

from __future__ import annotations

import re
import shutil
import sys
import tempfile
from pathlib import Path

import h5py
import numpy as np

from helpers.launch import PYTHON, said

#: It marks the first step in the trace by looking up a name.
SCRIPT = """
import os, sys, torch, nnlo
class Mark(nnlo.Callback):
    def on_train_batch_end(self, batch, logs):
        os.path.exists("first-step")
nnlo.fit(torch.nn.Linear(64, 10), sys.argv[1], rounds=1, split_batches=True, callbacks=[Mark()], verbose=False)
"""
ROW_BYTES = 64 * 4 + 8


def write_list(folder: Path, files: int, megabytes: int) -> Path:
    """Write copies of a file with unsorted labels, and a list of them."""
    rows = megabytes * 10**6 // (ROW_BYTES * files)
    rng = np.random.default_rng(0)
    names = [f"{number}.h5" for number in range(files)]
    with h5py.File(folder / names[0], "w") as file:
        file["features"] = rng.random((rows, 64), "f4")
        file["labels"] = rng.integers(10, size=rows)
    for name in names[1:]:
        shutil.copyfile(folder / names[0], folder / name)
    listed = folder / "train.list"
    listed.write_text("\n".join(names))
    return listed


def print_lookups(files: int, megabytes: int, ranks: int) -> None:
    """Print the system calls that name a data file, up to the end of the first step."""
    if not shutil.which("strace"):
        sys.exit("--lookups needs strace: install it")
    with tempfile.TemporaryDirectory() as folder:
        listed = write_list(Path(folder), files, megabytes)
        trace = Path(folder, "trace")
        strace = ["strace", "-f", "--seccomp-bpf", "-e", "trace=%file", "-o", str(trace)]
        said([*strace, "mpirun", "-np", str(ranks), PYTHON, "-c", SCRIPT, str(listed)])
        before = trace.read_text().partition('"first-step"')[0]
    calls = re.findall(r'(\w+)\([^"\n]*"[^"\n]*\d\.h5"', before)
    opens = sum("open" in call for call in calls) / files
    stats = sum("stat" in call for call in calls) / files
    print(f"{ranks} ranks, for each of {files:,} files: {opens:.2f} opens and {stats:.2f} stats")
