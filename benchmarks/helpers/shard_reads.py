"""For `data.py --shards`: counts the chunks that many workers with split batches would decode in an epoch.

The files have their real shapes, chunks and labels, but no features are written. The order does not depend on the
ranks, so it is taken from the set-up of a training with one worker.
"""

from __future__ import annotations

import math
import tempfile
from contextlib import suppress
from pathlib import Path
from unittest.mock import patch

import h5py
import numpy as np
from torch import nn

import nnlo
from helpers.file_reads import KINDS
from nnlo.comm.virtual import VirtualWorld
from nnlo.data.cut import divide_rows
from nnlo.data.index import SampleIndex
from nnlo.data.order.shuffle import SampleOrder
from nnlo.data.scheduler import BatchSpan

WORKERS = 128
BATCH = 32 * WORKERS
#: The kind of samples, and the number of files.
CASES = (("jets", 200), ("jets", 20), ("images", 200), ("images", 20), ("images", 1))


class OrderChosenError(Exception):
    """Ends a training before it fills its shuffle buffer."""


def write_files(folder: Path, shape: tuple[int, ...], count: int, megabytes: int) -> list[str]:
    rows = megabytes * 10**6 // (4 * math.prod(shape) * count)
    rng = np.random.default_rng(0)
    files = [str(folder / f"{number:03}.h5") for number in range(count)]
    for name in files:
        with h5py.File(name, "w") as file:
            file.create_dataset("features", (rows, *shape), "f4", compression="gzip")
            file["labels"] = rng.integers(10, size=rows)
    return files


def choose_order(files: list[str], shape: tuple[int, ...], shards: int | None) -> tuple[SampleIndex, SampleOrder]:
    model = nn.Sequential(nn.Flatten(), nn.Linear(math.prod(shape), 10))
    options = {"batch": BATCH, "split_batches": True, "shuffle_shards": shards, "log_level": "error"}
    stopped = patch("nnlo.manager.order.sample_order.IndexedLoader", side_effect=OrderChosenError)
    with stopped as loader, suppress(OrderChosenError):
        nnlo.fit(model, files, comm=VirtualWorld(2), verbose=False, **options)
    _, index, order, _ = loader.call_args.args
    return index, order


def count_passes(index: SampleIndex, order: SampleOrder) -> float:
    """The chunks in the windows of each worker, over all chunks."""
    with h5py.File(index.files[0]) as file:
        chunk = file["features"].chunks[0]
    last = order.batches - 1
    parts = divide_rows(BATCH, [1] * WORKERS)
    last_parts = divide_rows(index.samples - last * BATCH, [1] * WORKERS)
    decoded = 0
    for rows, last_rows in zip(parts, last_parts, strict=True):
        windows = set(order.windows_of(BatchSpan(0, 0, last), rows))
        windows.update(piece.window for piece in order.batch_pieces(0, last, last_rows))
        for window in windows:
            for _, spans in index.locate(order.spans(window)):
                touched = [range(start // chunk, math.ceil(stop / chunk)) for start, stop in spans]
                decoded += len(set().union(*touched))
    return decoded / (len(index.files) * math.ceil(index.max_file_samples / chunk))


def print_shard_passes(is_quick: bool) -> None:
    """Print a table with the default number of shards, and with one for each worker."""
    megabytes = 400 if is_quick else 20_000
    print(f"| {WORKERS} workers, {megabytes:,} MB | passes by default | with --shuffle-shards {WORKERS} |")
    print("| --- | --- | --- |")
    for kind, count in CASES[1:2] if is_quick else CASES:
        shape = KINDS[kind][0]
        with tempfile.TemporaryDirectory() as folder:
            files = write_files(Path(folder), shape, count, megabytes)
            default, sharded = (count_passes(*choose_order(files, shape, shards)) for shards in (None, WORKERS))
        print(f"| {kind}, files: {count} | {default:.2f} | {sharded:.2f} |", flush=True)
