"""The option that records a training or a search in a tracker of experiments."""

from __future__ import annotations

from dataclasses import dataclass
from importlib.util import find_spec
from typing import Any

from nnlo.errors import OptionsError
from nnlo.options import Options, option

TRACKER_NAMES = ("mlflow", "wandb")


@dataclass(frozen=True, kw_only=True)
class TrackingArguments(Options):
    """Tracking"""

    track: tuple[str, ...] = option(
        (),
        help="record options, curves and final files in mlflow or wandb, which are configured by their own "
        "environment variables",
        metavar="TRACKER,...",
    )

    def check(self) -> None:
        for name in self.track:
            if name not in TRACKER_NAMES:
                raise OptionsError(f"--track: unknown value {name!r}: choose one of {', '.join(TRACKER_NAMES)}")
            require_tracker(name, f"--track {name}")

    def recorded(self) -> dict[str, Any]:
        return super().recorded() if self.track else {}


def require_tracker(package: str, flag: str) -> None:
    """Raises OptionsError if the package that `flag` needs is not installed. Does not import the package."""
    spec = find_spec(package)
    if spec is None or spec.origin is None:  # without the package, a folder of runs with its name is found
        raise OptionsError(f"{flag} needs {package}: pip install {package}, or drop the flag")
