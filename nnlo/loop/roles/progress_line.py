"""The progress line of a custom loop, whose epochs need not have a known length or number."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

from nnlo.loop.handover import OPEN_END
from nnlo.loop.roles.rank_zero import EpochClock
from nnlo.reporting.loggers.progress import ProgressLogger
from nnlo.text.formatting import format_duration_short


class LoopProgress(ProgressLogger):
    """Shows a custom loop's progress in epochs, or in steps from `count_steps` if a total of `steps` is given."""

    def __init__(
        self, clock: EpochClock, steps: int | None, count_steps: Callable[[], int], *arguments: Any, **keywords: Any
    ) -> None:
        super().__init__(*arguments, **keywords)
        self._epoch_clock = clock
        self._steps = steps
        self._count_steps = count_steps
        self._done_at_start = self._share_done(clock.start)

    def _locate(self, samples: int) -> tuple[int, float]:
        clock = self._epoch_clock
        if self._steps is not None:
            return clock.closed + 1, self._share_done(samples)
        return clock.closed + 1, clock.locate(samples) - clock.closed if clock.length else math.nan

    def _share_done(self, samples: int) -> float:
        if self._steps is None:
            return math.nan if self.epochs == OPEN_END else self._epoch_clock.locate(samples) / self.epochs
        return math.nan if self._steps == OPEN_END else self._count_steps() / self._steps

    def _fill_bar(self, samples: int) -> int:
        done = self._share_done(samples)
        return 0 if math.isnan(done) else round(done * self.epochs * self.samples_per_epoch)

    def _count_samples(self, epochs: int) -> int:
        return self._epoch_clock.start

    def _eta(self, samples: int, rate: float) -> str:
        done = self._share_done(samples)
        if not self._done_at_start < done < 1:
            return ""
        seconds = (self._clock() - self._start_time) * (1 - done) / (done - self._done_at_start)
        return f"ETA {format_duration_short(seconds):>5}"

    def _epoch_label(self, epoch: int) -> str:
        unit, number, total = ("epoch", epoch, self.epochs)
        if self._steps is not None:
            unit, number, total = ("step", self._count_steps(), self._steps)
        return f"{unit} {number}" if total == OPEN_END else f"{unit} {number:>{len(str(total))}}/{total}"
