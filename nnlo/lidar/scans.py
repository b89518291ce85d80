"""A simulated lidar, and its scans as a torch dataset."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
import torch
from numpy.typing import NDArray
from torch.utils.data import TensorDataset

from nnlo.errors import DataError
from nnlo.lidar.floor_plan import SOLID, FloorPlan, Points
from nnlo.options import Options, option

#: The scans that are simulated at once, which limits the memory.
_CHUNK = 256


class Scans(TensorDataset):
    """The samples of consecutive scans: a point, shape (2,), and the density there, shape (1,), in float32.

    Attributes:
        places: Where the scans were taken, shape (scans, 2).
        starts: The first sample of each scan, shape (scans,).
    """

    def __init__(self, places: Points, counts: NDArray[np.int64], rows: NDArray[np.float32]) -> None:
        super().__init__(torch.tensor(rows[:, :2], device="cpu"), torch.tensor(rows[:, 2:], device="cpu"))
        self.places = places
        self.starts = np.cumsum(counts) - counts


@dataclass(frozen=True, kw_only=True)
class Lidar(Options):
    """A lidar that samples the density along each beam, up to the first wall."""

    beams: int = option(20, help="beams of a scan, at even angles", at_least=1)
    beam_samples: int = option(10, help="samples on each beam", at_least=2)
    beam_length: float = option(0.2, help="reach of a beam, as a share of the plan's longer side", above=0)
    probes: int = option(50, help="points on a beam at which a wall is looked for", at_least=2)
    fine_probes: int = option(
        3, help="points at which a wall is looked for between the last free probe and the first solid probe", at_least=2
    )
    spacing_power: float = option(1.0, help="below 1, the samples of a beam crowd towards the wall it hits", above=0)
    clipped: bool = option(False, help="sample the whole beam evenly, and drop what follows the first solid sample")
    round_density: bool = option(True, help="round densities to 0 or 1")

    def scan(self, plan: FloorPlan, places: Points) -> Scans:
        """Take a scan at each of the places, shape (scans, 2). Raises DataError if a place is within a wall."""
        if (is_solid := plan.density(places) >= SOLID).any():
            x, y = places[is_solid.argmax()]
            raise DataError(f"the scan at ({x:.1f}, {y:.1f}) is within a wall")
        chunks = [self._scan_chunk(plan, places[start : start + _CHUNK]) for start in range(0, len(places), _CHUNK)]
        counts, rows = zip(*chunks, strict=True)
        return Scans(places, np.concatenate(counts), np.concatenate(rows))

    def _scan_chunk(self, plan: FloorPlan, places: Points) -> tuple[NDArray[np.int64], NDArray[np.float32]]:
        """The number of samples of each scan, and all of them as rows (x, y, density)."""
        shares = np.linspace(0, 1, self.beam_samples)
        points = self._along_beams(plan, places, shares if self.clipped else self._up_to_walls(plan, places, shares))
        density = plan.density(points)
        is_solid = density >= SOLID
        is_kept = np.cumsum(is_solid, -1) == is_solid if self.clipped else np.ones_like(is_solid)
        labels = is_solid if self.round_density else density.clip(0, 1)
        return is_kept.sum((1, 2)), np.concatenate([points, labels[..., None]], -1)[is_kept].astype(np.float32)

    def _up_to_walls(self, plan: FloorPlan, places: Points, shares: NDArray[np.float64]) -> NDArray[np.float64]:
        """The `shares` of each beam, drawn in so that they end at its first wall; shape (scans, beams, samples)."""
        coarse = np.linspace(0, 1, self.probes)
        is_solid = plan.density(self._along_beams(plan, places, coarse)) >= SOLID
        first = is_solid.argmax(-1)
        fine = np.linspace(coarse[np.maximum(first - 1, 0)], coarse[first], self.fine_probes, axis=-1)
        finest = (plan.density(self._along_beams(plan, places, fine)) >= SOLID).argmax(-1, keepdims=True)
        ends = np.take_along_axis(fine, finest, -1)
        return np.where(is_solid.any(-1, keepdims=True), ends * shares**self.spacing_power, shares)

    def _along_beams(self, plan: FloorPlan, places: Points, shares: NDArray[np.float64]) -> Points:
        """The points at these shares of each beam's length, shape (scans, beams, shares, 2)."""
        angles = np.linspace(-np.pi, np.pi, self.beams, endpoint=False)
        beams = self.beam_length * plan.size.max() * np.stack([np.cos(angles), np.sin(angles)], -1)
        return np.asarray(places[:, None, None] + shares[..., None] * beams[:, None])
