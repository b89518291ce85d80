"""The options for checkpoints."""

from __future__ import annotations

import re
from dataclasses import dataclass
from pathlib import Path

from nnlo.errors import OptionsError
from nnlo.options import MOST_SECONDS, Options, option

AUTO = "auto"
_SECONDS = {"s": 1.0, "m": 60.0, "h": 3600.0}


def parse_duration(flag: str, text: str) -> float:
    """A duration such as 90s, 10m or 2h, in seconds. Raises OptionsError if it is malformed or zero."""
    match = re.fullmatch(r"(\d+(?:\.\d+)?)([smh])", text.strip())
    if not match or not float(match[1]):
        raise OptionsError(f"{flag} {text!r}: give a time, as 90s, 10m or 2h")
    seconds = float(match[1]) * _SECONDS[match[2]]
    if seconds > MOST_SECONDS:
        raise OptionsError(f"{flag} {text!r}: give at most {MOST_SECONDS}s, or leave it out for no limit")
    return seconds


@dataclass(frozen=True, kw_only=True)
class CheckpointArguments(Options):
    """Checkpoints"""

    checkpoint: Path | None = option(
        None,
        help="folder for checkpoints, which stay after the run; without it, a signal or a long run leaves one beside "
        "the output files",
        metavar="BASE",
    )
    checkpoint_interval: int | None = option(
        None,
        help="epochs between two checkpoints; by default one, unless saving would take over a twentieth of the time, "
        "and at most ten minutes",
        metavar="N",
        at_least=1,
    )
    checkpoint_every: str | None = option(
        None,
        help="also save a checkpoint at this interval, for example 90s, 10m or 2h",
        metavar="TIME",
    )
    keep: int = option(2, help="number of recent checkpoints to keep", metavar="N", at_least=1)
    keep_best: tuple[str, ...] = option(
        (),
        help="also keep a checkpoint of the best epoch by this metric, for example val_loss or val_acc,max",
        metavar="METRIC[,min|max]",
    )
    restore: Path | None = option(
        None,
        help="continue from the last checkpoint in this folder; auto: use the folder of --checkpoint, and start a new "
        "run if it has none",
        metavar="BASE",
    )

    def check(self) -> None:
        if len(self.keep_best) > 2:
            raise OptionsError(f"--keep-best takes METRIC, METRIC,min or METRIC,max, not {','.join(self.keep_best)!r}")
        _ = self.seconds

    @property
    def is_auto_restore(self) -> bool:
        """Whether to start a new run if there is no checkpoint."""
        return self.restore is not None and str(self.restore) == AUTO

    @property
    def source(self) -> Path | None:
        """The folder to restore from; None to start a new run."""
        return self.checkpoint if self.is_auto_restore else self.restore

    @property
    def is_used(self) -> bool:
        """Whether the run writes or reads checkpoints."""
        return bool(self.checkpoint or self.source)

    @property
    def seconds(self) -> float | None:
        """The time between two checkpoints; None for no limit. Raises OptionsError."""
        return None if self.checkpoint_every is None else parse_duration("--checkpoint-every", self.checkpoint_every)
