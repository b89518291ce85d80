"""Compares generated showers with real ones of the same energies, by where they leave their energy."""

from __future__ import annotations

import torch
from torch import Tensor

from nnlo.data.prepare.showers import THRESHOLD

#: The borders between the bins of energy, in units of 100 GeV.
BIN_EDGES = (1.0, 2.0, 3.0, 4.0)


def profiles_of(showers: Tensor) -> Tensor:
    """Showers (N, S, S, S, 1) as (N, 3, S): the energy of each layer along each axis, without the faintest cells."""
    cells = showers.reshape(showers.shape[:4])
    cells = cells.masked_fill(cells < THRESHOLD, 0).cpu().double()
    return torch.stack([cells.sum((2, 3)), cells.sum((1, 3)), cells.sum((1, 2))], dim=1)


def _moments_of(profiles: Tensor) -> Tensor:
    """Profiles (N, 3, S) as (N, 3, 2): the centroid and the variance along each axis, in cells; 0 for an empty one."""
    positions = torch.arange(profiles.shape[2]) + 0.5
    shares = profiles / profiles.sum(2, keepdim=True).clamp(min=THRESHOLD / 2)
    centroids = (shares * positions).sum(2, keepdim=True)
    return torch.cat([centroids, (shares * (positions - centroids) ** 2).sum(2, keepdim=True)], dim=2)


def _relative_error(fake: Tensor, real: Tensor) -> Tensor:
    """The mean over the entries that real showers have."""
    return ((fake - real).abs() / real)[real > 0].mean()


class ShowerError:
    """The mean over bins of energy of P + S, which is 0 for a set of showers against itself.

    P is the mean relative error of the mean centroid and the mean variance along the three axes, S that of the layers
    of the three mean profiles.
    """

    higher_is_better = False

    def reset(self) -> None:
        # By bin: the sums (2, 3, 2 + S) of moments and profiles, over the generated and over the real showers.
        self._sums: dict[int, Tensor] = {}

    def update(self, fake: Tensor, labels: tuple[Tensor, Tensor]) -> None:
        """Add generated showers, and `labels`: the real ones, and the energies (N,) of both."""
        real, energies = labels
        bins = torch.bucketize(energies.cpu().double(), torch.tensor(BIN_EDGES).double())
        values = torch.stack([torch.cat([_moments_of(part), part], dim=2) for part in map(profiles_of, (fake, real))])
        for number in sorted(set(bins.tolist())):
            self._sums[number] = self._sums.get(number, 0) + values[:, bins == number].sum(1)

    def compute(self) -> Tensor:
        errors = [_relative_error(*sums[..., :2]) + _relative_error(*sums[..., 2:]) for sums in self._sums.values()]
        return torch.stack(errors).mean()
