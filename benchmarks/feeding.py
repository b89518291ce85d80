"""How fast HDF5 files of images feed an accelerator: `nnlo.fit` against a plain loop with a `DataLoader`.

    python benchmarks/feeding.py --rounds 3
    python benchmarks/feeding.py --rows gzip plain --out feeding.json

Eight files hold 384 images each, of 3 x 224 x 224 values: blocks of 8 x 8 equal pixels, plus noise. The model stands in
for an A100: it sleeps for a 2,500th of a second for each image, and then passes 48 pixels through a linear layer.
One process trains on batches of 64 for three epochs, of which the last two count. The files are in the page cache.

`fit` has split batches and otherwise its defaults. The plain loop has a shuffling `DataLoader` with two persistent
processes, which keep the files open. Both programs may use all cores, and they take turns.

The `DataLoader` is not timed with h5py's automatic chunks, of which it would decode dozens of images for each one that
it reads.
"""

from __future__ import annotations

import argparse
import json
import statistics
import tempfile
import time
from functools import partial
from pathlib import Path
from typing import Any

import h5py
import numpy as np
import torch
import torch.nn.functional as F
from helpers.launch import PYTHON, figures
from helpers.paired import interleaved, medians, ratios
from helpers.quick import parse_with_quick
from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset

import nnlo

FILES = 8
SHAPE = (3, 224, 224)
BLOCK = 8
CLASSES = 10
BATCH = 64
EPOCHS = 3
#: The images that the accelerator computes in a second.
DEVICE_SPEED = 2500
_ONE_IMAGE = (1, *SHAPE)
#: How the images are stored, by the name of a row.
LAYOUTS: dict[str, dict[str, Any]] = {
    "plain": {},
    "gzip": {"compression": "gzip", "chunks": _ONE_IMAGE},
    "lzf": {"compression": "lzf", "chunks": _ONE_IMAGE},
    "gzip-automatic": {"compression": "gzip"},
    "plain-float32": {"dtype": "f4"},
    "gzip-float32": {"dtype": "f4", "compression": "gzip", "shuffle": True, "chunks": _ONE_IMAGE},
}
#: To read one image, a `DataLoader` decodes the dozens of images that share its chunks, so it would take many minutes.
WITHOUT_PEER = ("gzip-automatic",)
SPEED = "images/s"


def write_files(folder: Path, images: int, layout: dict[str, Any]) -> None:
    """Write the files, of so many images each. They all have the same images, which saves the time to compress them."""
    rng = np.random.default_rng(0)
    channels, height, width = SHAPE
    blocks = rng.integers(248, size=(images, channels, height // BLOCK, width // BLOCK), dtype="u1")
    pixels = blocks.repeat(BLOCK, axis=2).repeat(BLOCK, axis=3) + rng.integers(8, size=(images, *SHAPE), dtype="u1")
    with h5py.File(folder / "0.h5", "w") as first:
        first.create_dataset("features", data=pixels, **layout)
        first["labels"] = rng.integers(CLASSES, size=images)
        for number in range(1, FILES):
            with h5py.File(folder / f"{number}.h5", "w") as file:
                first.copy("features", file)
                file["labels"] = rng.integers(CLASSES, size=images)


class SleepingModel(nn.Linear):
    """Sleeps as long as the accelerator would compute, and notes when each training step begins."""

    def __init__(self) -> None:
        super().__init__(48, CLASSES)
        self.beginnings: list[float] = []

    def forward(self, images: Tensor) -> Tensor:
        self.beginnings.append(time.perf_counter())
        time.sleep(len(images) / DEVICE_SPEED)
        return super().forward(images[:, :, :4, :4].flatten(1).float() / 255)


class Images(Dataset):
    """The images of the files. Each process of a `DataLoader` opens a file at its first use."""

    def __init__(self, files: list[Path], images: int) -> None:
        self._files = files
        self._images = images
        self._datasets: dict[int, tuple[h5py.Dataset, h5py.Dataset]] = {}

    def __len__(self) -> int:
        return len(self._files) * self._images

    def __getitem__(self, index: int) -> tuple[Any, Any]:
        number, row = divmod(index, self._images)
        if number not in self._datasets:
            file = h5py.File(self._files[number])
            self._datasets[number] = file["features"], file["labels"]
        features, labels = self._datasets[number]
        return features[row], labels[row]


def train_with_loader(model: nn.Module, files: list[Path], images: int) -> None:
    loader = DataLoader(Images(files, images), BATCH, shuffle=True, num_workers=2, persistent_workers=True)
    optimizer = torch.optim.Adam(model.parameters())
    for _ in range(EPOCHS):
        for x, y in loader:
            optimizer.zero_grad()
            F.cross_entropy(model(x), y).backward()
            optimizer.step()


def train_with_fit(model: nn.Module, files: list[Path], images: int) -> None:
    nnlo.fit(model, files, batch=BATCH, epochs=EPOCHS, split_batches=True, verbose=False)


PROGRAMS = {"DataLoader": train_with_loader, "fit": train_with_fit}


def measure(program: str, folder: Path, images: int) -> dict[str, float]:
    """Train, and return the speed of the last two epochs and the seconds of the whole call."""
    model = SleepingModel()
    began = time.perf_counter()
    PROGRAMS[program](model, sorted(folder.glob("*.h5")), images)
    seconds = time.perf_counter() - began
    steps = (EPOCHS - 1) * FILES * images // BATCH
    return {SPEED: steps * BATCH / (model.beginnings[-1] - model.beginnings[-1 - steps]), "seconds": seconds}


def compare(layout: str, images: int, rounds: int) -> dict[str, list[dict[str, float]]]:
    """The results of each round, by program."""
    programs = ["fit"] if layout in WITHOUT_PEER else list(PROGRAMS)
    with tempfile.TemporaryDirectory() as folder:
        write_files(Path(folder), images, LAYOUTS[layout])
        command = [PYTHON, __file__, "--folder", folder, "--images", str(images), "--program"]
        return interleaved({program: partial(figures, [*command, program]) for program in programs}, rounds)


def format_row(layout: str, found: dict[str, list[dict[str, float]]]) -> str:
    speeds = {program: results[SPEED] for program, results in medians(found).items()}
    cells = [layout, f"{speeds['fit']:,.0f}", f"{speeds['fit'] / DEVICE_SPEED:.2f}", "", "", ""]
    if "DataLoader" in found:
        cells[3] = f"{speeds['DataLoader']:,.0f}"
        cells[4] = f"{statistics.median(ratios(found, 'fit', 'DataLoader', SPEED)):.2f}"
        cells[5] = f"{statistics.median(ratios(found, 'DataLoader', 'fit', 'seconds')):.2f}"
    return f"| {' | '.join(cells)} |"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rows", nargs="+", choices=LAYOUTS, default=list(LAYOUTS), help="how the images are stored")
    parser.add_argument("--rounds", type=int, default=1)
    parser.add_argument("--images", type=int, default=384, help="in each file; a multiple of 8")
    parser.add_argument("--out", type=Path, help="JSON file for all results")
    parser.add_argument("--program", help=argparse.SUPPRESS)
    parser.add_argument("--folder", type=Path, help=argparse.SUPPRESS)
    arguments = parse_with_quick(parser, rows=["gzip"], images=8)
    if arguments.program:
        print(json.dumps(measure(arguments.program, arguments.folder, arguments.images)))
        return
    found = {layout: compare(layout, arguments.images, arguments.rounds) for layout in arguments.rows}
    print("\n| files | fit, images/s | accelerator busy | DataLoader, images/s | fit, of DataLoader | the whole call |")
    print("| --- " * 6 + "|")
    for layout, results in found.items():
        print(format_row(layout, results))
    if arguments.out is not None:
        arguments.out.write_text(json.dumps(found, indent=1))


if __name__ == "__main__":
    main()
