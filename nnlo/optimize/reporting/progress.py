"""Shows the progress of a search: a bar on a terminal, otherwise a line every few seconds if anything has changed.

    trial 11 done after 9 epochs: val_loss 0.0405 (width=64, lr=0.003)
    12/40 trials  best 0.0312 (#7)  running 2  pruned 3  failed 1  ETA 0:03:20
    40/40 trials  best 0.0287 (#31)  running 0  pruned 9  failed 1  in 0:05:02

Each trial that ends or pauses gets a line. The number after # is that of the best trial.
"""

from __future__ import annotations

import math
import sys
import time
from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any, NamedTuple, TextIO

from nnlo.optimize.objective import PARAMETERS
from nnlo.optimize.trial import Trial
from nnlo.reporting.loggers.progress import LINE_SECONDS, ProgressBar, is_drawable_terminal
from nnlo.text.formatting import format_metric_short, pluralize


class TrialCounts(NamedTuple):
    """The numbers of trials that have ended (among them those pruned and failed) and that are running."""

    ended: int
    running: int
    pruned: int = 0
    failed: int = 0
    best: tuple[int, float] | None = None  # the number and the metric value of the best trial


class SearchProgress:
    """Shows the counts of a search, its best value and the remaining time; `before` trials ended before a resume."""

    def __init__(
        self,
        trials: int,
        before: int = 0,
        stream: TextIO | None = None,
        clock: Callable[[], float] = time.perf_counter,
    ) -> None:
        self.trials = trials
        self._ended_before = before
        self._clock = clock
        self._stream = sys.stderr if stream is None else stream
        self._bar = ProgressBar(trials, self._stream) if is_drawable_terminal(self._stream) else None
        self._start_time = clock()
        self._next_line_at = -math.inf
        self._last_counts: TrialCounts | None = None
        self._last_line = ""

    def show(self, counts: TrialCounts) -> None:
        """Update the bar, or write a line if the last one is at least LINE_SECONDS old or all trials have ended."""
        now = self._clock()
        head = f"{counts.ended}/{self.trials} trials"
        parts = [] if counts.best is None else [f"best {format_metric_short(counts.best[1])} (#{counts.best[0]})"]
        parts += [f"running {counts.running}", f"pruned {counts.pruned}", f"failed {counts.failed}"]
        text = "  ".join([*parts, self._time_text(counts.ended, now - self._start_time)])
        self._last_line = f"{head}  {text}"
        if self._bar is not None:
            self._bar.show(head, text, counts.ended)
        elif counts != self._last_counts and (now >= self._next_line_at or counts.ended == self.trials):
            self._last_counts = counts
            self._next_line_at = now + LINE_SECONDS
            self.print(self._last_line)

    def print_trial(self, trial: Trial, names: Sequence[str]) -> None:
        """Write the line of a trial that has ended or is paused; `names` are those of the objectives."""
        length = f" after {pluralize(trial.epochs, 'epoch')}" if trial.epochs else ""
        self.print(f"trial {trial.number} {trial.status}{length}: {describe_result(trial, names)}")

    def print(self, line: str) -> None:
        """Write a line that stays, above the bar if there is one."""
        if self._bar is not None:
            self._bar.print(line)
        else:
            self._stream.write(line + "\n")
            self._stream.flush()

    def close(self) -> None:
        """Replace the bar with a line that shows its last state."""
        if self._bar is not None:
            self._bar.print(self._last_line)
            self._bar.close()
            self._bar = None

    def _time_text(self, ended: int, elapsed: float) -> str:
        """The remaining time at the average rate so far, or the total time once all trials have ended."""
        if ended == self.trials:
            return f"in {format_duration(elapsed)}"
        done = ended - self._ended_before
        return f"ETA {format_duration(elapsed / done * (self.trials - ended)) if done else '?'}"


def describe_result(trial: Trial, names: Sequence[str]) -> str:
    """Such as "val_loss 0.0405 (width=64, lr=0.003)"."""
    parameters = ", ".join(f"{name}={format_value(value)}" for name, value in trial.parameters.items())
    named = zip(names, trial.values, strict=False)
    parts = (f"{name} {value:.10g}" if name == PARAMETERS else f"{name} {value:.4g}" for name, value in named)
    result = ", ".join(parts) or f"no {names[0]}"
    return f"{result} ({parameters})"


def format_value(value: Any) -> str:
    """A value as text, rounded for reading; the files have all digits."""
    return f"{value:.4g}" if isinstance(value, float) else str(value)


def format_duration(seconds: float) -> str:
    """Such as "0:03:20" or "1 day, 2:03:04"."""
    return str(timedelta(seconds=round(seconds)))
