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
            spec = find_spec(name)
            if spec is None or spec.origin is None:  # without the package, a folder of runs with its name is found
                raise OptionsError(f"--track {name} needs {name}: pip install {name}, or drop the flag")

    def recorded(self) -> dict[str, Any]:
        return super().recorded() if self.track else {}
