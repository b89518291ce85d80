"""Toy showers in a calorimeter, in the layout of the files that `--model gan3d` reads; nothing to download.

The truth is known. A particle of energy E, uniform in 0.1 to 5 (units of 100 GeV), leaves E * response(E) on average:
along the last axis in a gamma profile that lies deeper for higher energies, across it in a Gaussian whose centre
jitters. Each cell has noise of 10 %.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from nnlo.data.prepare.writer import Split
from nnlo.errors import OptionsError

SIZE = 8
SAMPLES = 2000
ENERGIES = (0.1, 5.0)
#: Cells with less are empty.
THRESHOLD = 1e-4
# As shares of the calorimeter's side:
WIDTH = 0.18
JITTER = 0.03
DEPTH_SCALE = 0.16
NOISE = 0.1


def response(energy: Any) -> Any:
    """The sum of a shower's cells for each unit of its energy, as the published calorimeter GAN has fitted it."""
    return (((0.0018 * energy - 0.023) * energy + 0.11) * energy - 0.28) * energy + 2.21


@dataclass(frozen=True)
class Showers:
    """`count` showers of `size` cells a side. Each depends only on `seed` and its number."""

    count: int
    size: int
    seed: int

    def __len__(self) -> int:
        return self.count

    def arrays(self, start: int, stop: int) -> dict[str, NDArray[Any]]:
        """`X` (n, size, size, size, 1), and the group `y`: `a` is 1 for real, `b` the energy, `c` the sum of cells."""
        energies, showers = zip(*map(self._draw, range(start, stop)), strict=True)
        cells = np.stack(showers)
        labels = {"y/a": np.ones(len(cells)), "y/b": np.array(energies), "y/c": cells.sum((1, 2, 3))}
        return {"X": cells[..., np.newaxis], **{name: array.astype(np.float32) for name, array in labels.items()}}

    def _draw(self, number: int) -> tuple[float, NDArray[np.float32]]:
        rng = np.random.default_rng([self.seed, number])
        energy = rng.uniform(*ENERGIES)
        positions = (np.arange(self.size) + 0.5) / self.size
        x, y = (np.exp(-0.5 * ((positions - centre) / WIDTH) ** 2) for centre in rng.normal(0.5, JITTER, 2))
        depth = positions ** (2 + 0.2 * np.log(energy)) * np.exp(-positions / DEPTH_SCALE)
        shape = np.einsum("i,j,k->ijk", x, y, depth)
        cells = energy * response(energy) * shape / shape.sum() * rng.lognormal(-(NOISE**2) / 2, NOISE, shape.shape)
        return energy, np.where(cells < THRESHOLD, 0, cells).astype(np.float32)


def load(source: Path | None = None, size: int = SIZE, samples: int = SAMPLES) -> Split:
    """`samples` showers for training and a quarter as many for testing; the same ones every time.

    Raises OptionsError if `source` is given.
    """
    if source is not None:
        raise OptionsError("--source: 'showers' are generated, leave the flag out")
    return Split(Showers(samples, size, seed=0), Showers(samples // 4, size, seed=1))
