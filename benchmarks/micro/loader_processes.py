"""What new loader processes in each epoch cost `fit`, against another checkout or against persistent processes.

    python benchmarks/micro/loader_processes.py ../other --rounds 5
    python benchmarks/micro/loader_processes.py --methods spawn

One rank trains a perceptron on a dataset of 25 MB, with two loader processes for the training and two for the
validation. The first run finds how many batches take a second, so that an epoch with its validation lasts about that
long. The baseline is the same program with the nnlo of the other checkout or, without one, with `persistent_workers`.
The two take turns. The figure is the median time of an epoch, without the first epoch.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import time
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
from helpers.launch import PYTHON, figures
from helpers.paired import interleaved, report
from helpers.quick import parse_with_quick
from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset

import nnlo

BATCH = 64
FEATURES = 784
ROWS = 8192
EPOCH = "ms per epoch"
METHODS = ("fork", "spawn")


class Noisy(Dataset):
    """Rows in memory, with noise as an augmentation."""

    def __init__(self, batches: int) -> None:
        self._rows = np.random.default_rng(0).random((ROWS, FEATURES), dtype=np.float32)
        self._samples = batches * BATCH

    def __len__(self) -> int:
        return self._samples

    def __getitem__(self, index: int) -> tuple[Tensor, int]:
        return torch.from_numpy(self._rows[index % ROWS]) + 0.1 * torch.randn(FEATURES), index % 10


class EpochClock(nnlo.Callback):
    def __init__(self) -> None:
        super().__init__()
        self.ends: list[float] = []

    def on_epoch_end(self, epoch: int, logs: Any) -> None:
        self.ends.append(time.perf_counter())


def measure(method: str, batches: int, epochs: int, is_persistent: bool) -> dict[str, float]:
    began = time.perf_counter()
    load = partial(DataLoader, num_workers=2, multiprocessing_context=method, persistent_workers=is_persistent)
    model = nn.Sequential(nn.Linear(FEATURES, 1024), nn.ReLU(), nn.Linear(1024, 10))
    clock = EpochClock()
    loaders = load(Noisy(batches), BATCH, shuffle=True), load(Noisy(max(1, batches // 5)), BATCH)
    nnlo.fit(model, *loaders, epochs=epochs, callbacks=[clock], verbose=False)
    return {EPOCH: 1000 * statistics.median(np.diff(clock.ends)), "seconds": time.perf_counter() - began}


def compare(method: str, other: Path | None, rounds: int, epochs: int, seconds: float) -> None:
    def run(checkout: Path, batches: int, *flags: str) -> Any:
        options = ["--methods", method, "--epochs", str(epochs), "--batches", str(batches), *flags]
        # Without a safe path, a new interpreter would import the nnlo of the current folder.
        path = os.pathsep.join(map(str, [checkout.resolve(), Path(__file__).parent]))
        return figures([PYTHON, __file__, *options], PYTHONPATH=path, PYTHONSAFEPATH="1")

    own = Path(__file__).parents[2]
    baseline = partial(run, other) if other else lambda batches: run(own, batches, "--persistent")
    batches = max(2, round(40 * 1000 * seconds / baseline(40)[EPOCH]))
    contenders = {f"{method}, baseline": partial(baseline, batches), method: partial(run, own, batches)}
    report(interleaved(contenders, rounds), f"{method}, baseline", EPOCH, None)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("other", type=Path, nargs="?", help="the checkout to compare with")
    parser.add_argument("--methods", nargs="+", choices=METHODS, default=METHODS, help="the loaders' start methods")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--epochs", type=int, default=10)
    parser.add_argument("--seconds", type=float, default=1.0, help="of an epoch")
    parser.add_argument("--batches", type=int, help=argparse.SUPPRESS)
    parser.add_argument("--persistent", action="store_true", help=argparse.SUPPRESS)
    arguments = parse_with_quick(parser, methods=["fork"], rounds=1, epochs=2, seconds=0.05)
    if arguments.batches:
        print(json.dumps(measure(arguments.methods[0], arguments.batches, arguments.epochs, arguments.persistent)))
        return
    for method in arguments.methods:
        compare(method, arguments.other, arguments.rounds, arguments.epochs, arguments.seconds)


if __name__ == "__main__":
    main()
