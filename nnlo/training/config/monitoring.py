"""The options that record more of a run: its timeline, its load, metrics within epochs, and trackers."""

from __future__ import annotations

from dataclasses import dataclass
from importlib.metadata import version
from importlib.util import find_spec
from typing import Any

from nnlo.errors import OptionsError
from nnlo.options import MOST_SECONDS, Options, option

TRACKER_NAMES = ("mlflow", "wandb")
#: With an older wandb, `wandb sync` replaces the curves of a resumed offline run with those of its last job.
_OLDEST_WANDB = (0, 31)


@dataclass(frozen=True, kw_only=True)
class MonitoringArguments(Options):
    """Monitoring"""

    timeline: bool = option(
        False, help="write a timeline of what every rank did, for ui.perfetto.dev or chrome://tracing"
    )
    monitor: float | None = option(
        None,
        help="record the CPU, memory and GPU use of every process in the history, at this interval; without a number, "
        "every second",
        metavar="SECONDS",
        at_least=0.01,
        at_most=MOST_SECONDS,
        as_switch=1.0,
    )
    log_every: int | None = option(
        None,
        help="also record the loss, the metrics and the learning rate for every N updates",
        metavar="N",
        at_least=1,
    )

    def recorded(self) -> dict[str, Any]:
        return {name: value for name, value in super().recorded().items() if value or name != "log_every"}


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
        if "wandb" in self.track and tuple(map(int, version("wandb").split(".")[:2])) < _OLDEST_WANDB:
            oldest = ".".join(map(str, _OLDEST_WANDB))
            raise OptionsError(f"--track wandb needs wandb {oldest} or newer: pip install --upgrade wandb")

    def recorded(self) -> dict[str, Any]:
        return super().recorded() if self.track else {}


def require_tracker(package: str, flag: str) -> None:
    """Raises OptionsError if the package that `flag` needs is not installed. Does not import the package."""
    spec = find_spec(package)
    if spec is None or spec.origin is None:  # without the package, a folder of runs with its name is found
        raise OptionsError(f"{flag} needs {package}: pip install {package}, or drop the flag")
