"""Training from lists of HDF5 files, compared with the same samples in memory, and a worker's memory for long lists.

    python benchmarks/data.py --rounds 20 --out data.json
    python benchmarks/data.py --reading
    python benchmarks/data.py --long-lists --megabytes 1200 --ranks 4
    python benchmarks/data.py --asynchronous --megabytes 2000

The mnist network with two workers. The contenders take turns (`helpers/turns.py`). Workers keep data of up to 256 MiB
in memory, so the lists name each file four times; "gzip, kept" is a short list. The limit for compressed files is a
training from memory whose workers decompress as many samples as they train on, with h5py alone. Finally, this trains
for one epoch on lists that name the same files 1, 10 and 50 times.

`--reading` counts instead what one epoch with split batches reads, with its set-up (`helpers/file_reads.py`): for
images, volumes, jets and a table, in each way of storing them with h5py's automatic chunks, and for a `load_data`.
`--long-lists` compares an epoch over 20 to 6,000 files with a plain h5py loop, also with BatchNorm
(`helpers/long_lists.py`).
`--shards` counts the passes of 128 workers over 20 GB from the order alone (`helpers/shard_reads.py`).
`--lookups 10000 --ranks 9` counts the opens and stats of that many files up to the first step.
"""

from __future__ import annotations

import argparse
import json
import tempfile
import time
from pathlib import Path
from typing import Any

import h5py
import numpy as np
from helpers.asynchronous_reads import count_passes_on_ranks, print_passes
from helpers.driver_command import DOWNPOUR, training
from helpers.file_lookups import print_lookups
from helpers.file_reads import count_on_ranks, print_reads
from helpers.launch import CONTENDERS, PYTHON, ranks_of
from helpers.long_lists import measure_on_ranks, print_long_lists
from helpers.quick import parse_with_quick
from helpers.shard_reads import print_shard_passes
from helpers.turns import SPEED, Command, Speeds, compared
from helpers.workloads import BATCH, FILES, RATE, WORKLOADS

import nnlo

MNIST, WORKERS = WORKLOADS["mnist"], 2
CHUNK = (64, *MNIST.shape)
LAYOUTS: dict[str, dict[str, Any]] = {
    "contiguous": {},
    "chunked": {"chunks": CHUNK},
    "gzip": {"chunks": CHUNK, "compression": "gzip"},
    "lzf": {"chunks": CHUNK, "compression": "lzf"},
}
MEMORY, KEPT = "in memory", "gzip, kept"
#: What each layout is compared with, if not with MEMORY alone.
LIMITS = {"gzip": "in memory, and gunzip", "lzf": "in memory, and lzf"}
TOO_MANY = 4
"""So many times the files are more than workers keep in memory."""
LONGER = (1, 10, 50)


def samples(number: int, count: int) -> tuple[np.ndarray, np.ndarray]:
    """The samples of one file: floats, four fifths of them 0, as in images of digits."""
    rng = np.random.default_rng(number)
    x = rng.integers(0, 256, (count, *MNIST.shape)) * (rng.random((count, *MNIST.shape)) < 0.2)
    return (x / np.float32(255)).astype(np.float32), rng.integers(0, 10, count)


def write(folder: Path, layout: str, count: int) -> Path:
    """Write the files, of `count` samples each; returns the list that names them."""
    names = [folder / f"{layout}_{number}.h5" for number in range(FILES)]
    for number, name in enumerate(names):
        x, y = samples(number, count)
        with h5py.File(name, "w") as file:
            file.create_dataset("features", data=x, **LAYOUTS[layout])
            file["labels"] = y
    listed = folder / f"{layout}.list"
    listed.write_text("\n".join(map(str, names)))
    return listed


def write_repeated_list(listed: Path, times: int) -> Path:
    """A list that names each file so many times."""
    made = listed.with_suffix(f".{times}")
    made.write_text("\n".join(times * listed.read_text().splitlines()))
    return made


def commands(lists: dict[str, Path]) -> dict[str, Command]:
    """The command of each contender, by its name."""

    def held(layout: str, *flags: str) -> Command:
        script = [PYTHON, str(CONTENDERS / "held.py"), str(lists[layout]), *flags]
        return ["mpirun", "-np", str(WORKERS + 1), *script], WORKERS + 1

    def read(listed: Path) -> Command:
        return training(MNIST, listed, DOWNPOUR, WORKERS), WORKERS + 1

    limits = {name: held(layout, "--unpack") for layout, name in LIMITS.items() if layout in lists}
    files = {name: read(write_repeated_list(listed, TOO_MANY)) for name, listed in lists.items()}
    return {MEMORY: held("contiguous"), **limits, KEPT: read(lists["gzip"]), **files}


def table(speeds: Speeds) -> str:
    lines = [f"| | samples/s | of {MEMORY} | of the limit |", "| --- | --- | --- | --- |"]
    for name, figures in speeds.items():
        cells = [f"{value:.3f} ±{error:.3f}" for value, error in (figures[MEMORY], figures[LIMITS.get(name, MEMORY)])]
        lines.append(f"| {name} | {figures[SPEED][0]:,.0f} | {' | '.join(cells)} |")
    return "\n".join(lines)


class FirstUpdateTimer(nnlo.Callback):
    """Measures the seconds until the first update."""

    changes_training = False
    seconds = 0.0

    def on_train_begin(self, logs: dict[str, Any]) -> None:
        self.began = time.perf_counter()

    def on_train_batch_end(self, batch: int, logs: dict[str, Any]) -> None:
        if batch == 0:
            self.seconds = time.perf_counter() - self.began


def rank(listed: str) -> None:
    """Runs on each rank of a launch: one epoch. Rank 0 prints the results."""
    from mpi4py import MPI

    first, model = FirstUpdateTimer(), nnlo.ModelPytorch(None, MNIST.model)
    algo = nnlo.Algo("sgd", mode="downpour", lr=RATE)
    data, options = nnlo.H5Data(BATCH), {"callbacks": [first], "output": None}
    history = nnlo.MPIManager(MPI.COMM_WORLD, data, algo, model, 1, listed, None, **options).train()
    if history is not None:
        peak = max(size for rank, size in history["peak_memory_bytes"].items() if rank != "0")
        print(json.dumps({"peak_mib": peak / 2**20, "first_s": first.seconds}), flush=True)


def longer_lists(listed: Path, repeats: tuple[int, ...]) -> dict[str, dict[str, float]]:
    """Train for one epoch on the list and on longer ones."""
    found = {}
    for times in repeats:
        found[f"{times} x"] = ranks_of(__file__, WORKERS + 1, write_repeated_list(listed, times))
        print(f"{times:3} x {FILES} files: a worker's peak {found[f'{times} x']['peak_mib']:.0f} MiB, ", end="")
        print(f"first update after {found[f'{times} x']['first_s']:.2f} s", flush=True)
    return found


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=20)
    parser.add_argument("--seconds", type=float, default=1.0, help="that each contender computes in a round")
    parser.add_argument("--out", type=Path, help="JSON file for all results")
    parser.add_argument("--reading", action="store_true", help="only count the reads and opens of an epoch")
    parser.add_argument("--asynchronous", action="store_true", help="the same for --ranks asynchronous workers")
    parser.add_argument("--long-lists", action="store_true", help="only measure an epoch over many files")
    parser.add_argument("--lookups", type=int, metavar="FILES", help="only count opens and stats up to the first step")
    parser.add_argument("--megabytes", type=int, default=320, help="of the data for --reading and --long-lists")
    parser.add_argument("--ranks", type=int, default=8, help="that these compare with one")
    parser.add_argument("--only", default="", help="for these, a part of the names of their rows, such as gzip")
    parser.add_argument("--shards", action="store_true", help="only count the passes of many workers")
    parser.add_argument("--rank", help=argparse.SUPPRESS)
    parser.add_argument("--batchnorm", action="store_true", help=argparse.SUPPRESS)
    arguments = parse_with_quick(parser, rounds=1, seconds=0.2, megabytes=4, ranks=2)
    if arguments.rank and arguments.asynchronous:
        count_passes_on_ranks(Path(arguments.rank))
        return
    if arguments.asynchronous:
        print_passes(__file__, arguments.megabytes, arguments.ranks)
        return
    if arguments.rank and arguments.reading:
        count_on_ranks(Path(arguments.rank))
        return
    if arguments.rank and arguments.long_lists:
        measure_on_ranks(Path(arguments.rank), arguments.batchnorm)
        return
    if arguments.rank:
        rank(arguments.rank)
        return
    if arguments.long_lists:
        print_long_lists(__file__, arguments.megabytes, arguments.ranks, arguments.only)
        return
    if arguments.shards:
        print_shard_passes(arguments.quick)
        return
    if arguments.lookups:
        print_lookups(arguments.lookups, arguments.megabytes, arguments.ranks)
        return
    if arguments.reading:
        print_reads(__file__, arguments.megabytes, arguments.ranks, arguments.only)
        return
    with tempfile.TemporaryDirectory() as folder:
        count = BATCH if arguments.quick else MNIST.samples // FILES
        layouts = ("contiguous", "gzip") if arguments.quick else LAYOUTS
        lists = {layout: write(Path(folder), layout, count) for layout in layouts}
        limits = [name for layout, name in LIMITS.items() if layout in lists]
        speeds = compared(commands(lists), [MEMORY, *limits], arguments.rounds, arguments.seconds)
        print(f"\n{table(speeds)}\n")
        memory = longer_lists(lists["contiguous"], LONGER[:1] if arguments.quick else LONGER)
    if arguments.out is not None:
        arguments.out.write_text(json.dumps({"speeds": speeds, "longer lists": memory}, indent=1))


if __name__ == "__main__":
    main()
