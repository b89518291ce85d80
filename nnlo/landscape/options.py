"""The options that say what is measured of a minimum, and how exactly."""

from __future__ import annotations

from dataclasses import dataclass

from nnlo.errors import OptionsError
from nnlo.options import Options, flag_of, option

MEASURES = ("spectrum", "trace", "sharpness", "scaled", "slice", "surface", "path", "plane")


@dataclass(frozen=True, kw_only=True)
class LandscapeOptions(Options):
    """Landscape"""

    measure: tuple[str, ...] = option(
        (),
        help="what to compute: spectrum and trace (of the Hessian), sharpness (Keskar's), scaled (the largest "
        "eigenvalue in units of the weights), slice and surface (the loss along one and two random directions), path "
        "(between several weights), plane (of snapshots) (default all)",
        metavar="NAME,...",
    )
    samples: int = option(
        2000,
        help="use about this many training samples, and as many for validation: whole batches from all over the data; "
        "0 for all",
        metavar="N",
        at_least=0,
    )
    eigenvalues: int = option(5, help="number of the largest eigenvalues to report", metavar="N", at_least=1)
    lanczos_steps: int = option(
        40, help="steps of Lanczos' method; each keeps a vector of the model's size", metavar="N", at_least=1
    )
    lanczos_starts: int = option(1, help="random starts to average the spectral density over", metavar="N", at_least=1)
    probes: int = option(30, help="random vectors for the trace", metavar="N", at_least=2)
    epsilon: float = option(1e-3, help="size of the box in which sharpness is measured", metavar="SIZE", above=0)
    ascent_steps: int = option(10, help="steps of the search for the highest loss in that box", metavar="N", at_least=1)
    radius: float = option(
        1.0, help="how far slice and surface reach, in lengths of each filter", metavar="SIZE", above=0
    )
    points: int = option(21, help="points of a slice, and between the ends of a path; odd", metavar="N", at_least=3)
    grid: int = option(15, help="points along each side of surface and plane; odd", metavar="N", at_least=3)

    def check(self) -> None:
        if unknown := [name for name in self.measure if name not in MEASURES]:
            raise OptionsError(f"--measure has no '{unknown[0]}': choose among {', '.join(MEASURES)}")
        for name in ("points", "grid"):
            if (count := getattr(self, name)) % 2 == 0:
                raise OptionsError(f"{flag_of(name)} must be odd, so that a point is in the middle: give {count + 1}")
        if self.eigenvalues > self.lanczos_steps:
            raise OptionsError(f"--eigenvalues {self.eigenvalues} takes at least as many --lanczos-steps: raise them")

    def wants(self, name: str) -> bool:
        """Whether that measure is asked for."""
        return not self.measure or name in self.measure
