"""The options that record more of a run: its timeline, its load, and metrics within epochs."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from nnlo.options import Options, option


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
