"""Shows the progress of a training: a bar on a terminal, otherwise a line every few seconds and one per epoch.

    epoch 3/9   45%  loss 0.1230  acc 0.9631  staleness 1.0  21.4k/s  ETA  0:12
    epoch 3/9  done  loss 0.1187  acc 0.9642  staleness 1.0  21.3k/s  ETA  0:11  val_loss 0.0981  val_acc 0.9701

Rates are in samples per second. A line within an epoch shows means over the updates since the last line; the line at
the end of an epoch shows its history entry.
"""

from __future__ import annotations

import math
import os
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping, MutableMapping, Sequence
from typing import Any, TextIO

from tqdm import tqdm

from nnlo.model.metric_sums import compute_means
from nnlo.text.formatting import format_duration_short, format_metric_short, format_rate_short
from nnlo.training.callbacks import Callback, Logs
from nnlo.training.recorder import WeightedLogs, split_metrics

LINE_SECONDS = 5.0
_BAR_SECONDS = 0.2
_RATE_SECONDS = 10.0
#: The entries of an update's logs that are not its loss or metrics.
_NON_METRIC_KEYS = {"samples", "epoch", "staleness"}


class ProgressLogger(Callback):
    """Shows samples per second, epoch, loss, metrics, staleness and the remaining time.

    Args:
        stream: Where to write; by default stderr.
        aliases: Second names of metrics, which are not shown.
        has_staleness: Whether updates can be stale; otherwise the staleness is not shown.
    """

    may_stop = False

    def __init__(
        self,
        epochs: int,
        samples_per_epoch: int,
        stream: TextIO | None = None,
        clock: Callable[[], float] = time.perf_counter,
        aliases: Sequence[str] = (),
        has_staleness: bool = True,
    ) -> None:
        self.epochs = epochs
        self.samples_per_epoch = max(1, samples_per_epoch)
        self.stream = sys.stderr if stream is None else stream
        self._clock = clock
        self._aliases = aliases
        self._has_staleness = has_staleness
        self._bar: ProgressBar | None = None
        self._first_unreported = 0  # the first epoch whose end has not been shown; 0 before the first line
        self._interval = LINE_SECONDS
        self._recent = RecentMeans()
        self._restart(clock())

    def _restart(self, now: float) -> None:
        self._start_time = now
        self._next_display = now + self._interval
        self._speed = RateEstimator(self.epochs * self.samples_per_epoch)

    def on_train_begin(self, logs: Logs) -> None:
        if is_drawable_terminal(self.stream):
            self._interval = _BAR_SECONDS
            self._bar = ProgressBar(self.epochs * self.samples_per_epoch, self.stream)
        self._restart(self._clock())

    def on_train_batch_end(self, batch: int, logs: Logs) -> None:
        self._recent.add(logs)
        now = self._clock()
        if now >= self._next_display:
            self._show(now, int(logs["samples"]))
        elif not self._speed.readings:
            self._speed.add_reading(now, int(logs["samples"]))

    def _show(self, now: float, samples: int) -> None:
        self._next_display = now + self._interval
        self._speed.add_reading(now, samples)
        epoch, fraction = self._locate(samples)
        means, staleness = self._recent.pop_means()
        metrics, _ = split_metrics(means, self._aliases)
        parts = progress_parts(metrics, staleness if self._has_staleness else None)
        rate = self._speed.rate
        self._first_unreported = self._first_unreported or epoch
        if self._bar is None and epoch > self._first_unreported:
            return  # an epoch before this one is still being validated, and its line comes first
        eta = self._eta(samples, rate)
        if self._bar is None:
            percent = "" if math.isnan(fraction) else f"{fraction:>4.0%}"
            self._print([self._epoch_label(epoch), percent, *parts, format_rate_short(rate), eta])
        else:
            text = [eta, format_rate_short(rate), *parts]
            self._bar.show(self._epoch_label(epoch), "  ".join(text), self._fill_bar(samples))

    def _locate(self, samples: int) -> tuple[int, float]:
        """The current epoch, from 1, and the share of it that is done."""
        epoch = min(self.epochs, max(1, -(-samples // self.samples_per_epoch)))
        return epoch, min(1.0, samples / self.samples_per_epoch - (epoch - 1))

    def _fill_bar(self, samples: int) -> int:
        """The position of the bar, whose length is the samples of all epochs."""
        return samples

    def _count_samples(self, epochs: int) -> int:
        """The samples that are done when so many epochs have just ended."""
        return epochs * self.samples_per_epoch

    def on_epoch_end(self, epoch: int, logs: Logs) -> None:
        now = self._clock()
        self._next_display = now + self._interval
        train_metrics, val_metrics = split_metrics(logs, self._aliases)
        rate = logs["samples_per_second"]
        parts = progress_parts(train_metrics, logs["staleness"]["mean"] if self._has_staleness else None)
        parts.append(format_rate_short(rate))
        if epoch + 1 < self.epochs:
            parts.append(self._eta(self._count_samples(epoch + 1), rate))
        else:
            parts.append(f"in  {format_duration_short(now - self._start_time):>5}")
        self._first_unreported = epoch + 2
        self._print([self._epoch_label(epoch + 1), "done", *parts, *metric_parts(val_metrics)])

    def on_train_end(self, logs: Logs) -> None:
        if self._bar is not None:
            self._bar.close()
            self._bar = None

    def _eta(self, samples: int, rate: float) -> str:
        """The remaining time at the current speed, or at `rate` while that is unknown."""
        return f"ETA {format_duration_short(self._speed.remaining_seconds(samples, rate)):>5}"

    def _epoch_label(self, epoch: int) -> str:
        return f"epoch {epoch:>{len(str(self.epochs))}}/{self.epochs}"

    def _print(self, parts: Sequence[str]) -> None:
        text = "  ".join(filter(None, parts))
        if self._bar is not None:
            self._bar.print(text)
        else:
            self.stream.write(text + "\n")
            self.stream.flush()


def is_drawable_terminal(stream: TextIO) -> bool:
    """Whether `stream` is a terminal on which a bar can be drawn: some report a width of 0 columns."""
    if not stream.isatty():
        return False
    try:
        return os.get_terminal_size(stream.fileno()).columns > 0
    except (OSError, ValueError):
        return True


class RecentMeans:
    """The means of the loss, the metrics and the staleness over the updates since the last line."""

    def __init__(self) -> None:
        self.names: tuple[str, ...] = ()
        self.clear()

    def clear(self) -> None:
        self.updates = 0
        self.staleness = 0
        self.sums = [0.0] * len(self.names)

    def add(self, logs: Logs) -> None:
        terms = dict(zip(logs.names, logs.sums, strict=True)) if isinstance(logs, WeightedLogs) else logs
        if not self.names:
            self.names = tuple(name for name in terms if name not in _NON_METRIC_KEYS)
            self.clear()
        self.updates += 1
        self.staleness += logs["staleness"]
        sums = self.sums
        for index, name in enumerate(self.names):
            sums[index] += terms[name]

    def pop_means(self) -> tuple[dict[str, float], float]:
        updates = max(1, self.updates)
        metrics = compute_means(self.names, self.sums, updates)
        staleness = self.staleness / updates
        self.clear()
        return metrics, staleness


class RateEstimator:
    """Estimates samples per second over the last seconds, and the time left until `total` samples."""

    def __init__(self, total: int) -> None:
        self.total = total
        self.readings: deque[tuple[float, int]] = deque()

    def add_reading(self, now: float, samples: int) -> None:
        self.readings.append((now, samples))
        while len(self.readings) > 2 and self.readings[1][0] <= now - _RATE_SECONDS:
            self.readings.popleft()

    @property
    def rate(self) -> float:
        """Samples per second; NaN while it is unknown."""
        if len(self.readings) < 2:
            return math.nan
        start_time, first = self.readings[0]
        end_time, last = self.readings[-1]
        return (last - first) / (end_time - start_time) if end_time > start_time else math.nan

    def remaining_seconds(self, samples: int, fallback_rate: float) -> float:
        """Seconds until `total`, when at least `samples` are done; at `fallback_rate` while the rate is unknown."""
        rate = fallback_rate if math.isnan(self.rate) else self.rate
        done = max(samples, self.readings[-1][1] if self.readings else 0)
        return (self.total - done) / rate if rate > 0 else math.nan


class QuietTqdm(tqdm):  # type: ignore[type-arg]
    """tqdm used only for drawing: without its monitor thread and its lock between processes, and with a custom text."""

    monitor_interval = 0
    text = ""

    @property
    def format_dict(self) -> MutableMapping[str, Any]:
        return {**super().format_dict, "text": self.text}


QuietTqdm.set_lock(threading.RLock())


class ProgressBar:
    """A bar over the whole training, at the bottom of a terminal."""

    def __init__(self, total: int, stream: TextIO) -> None:
        self._total = total
        bar_format = "{desc} {percentage:3.0f}% |{bar:12}| {text}"
        self._tqdm = QuietTqdm(
            total=total,
            file=stream,
            bar_format=bar_format,
            dynamic_ncols=True,
            leave=False,
            disable=False,
            desc="starting",
        )

    def show(self, epoch: str, text: str, samples: int) -> None:
        self._tqdm.n = min(samples, self._total)
        self._tqdm.text = text
        self._tqdm.set_description_str(epoch, refresh=True)

    def print(self, text: str) -> None:
        """Print a permanent line above the bar."""
        self._tqdm.write(text, file=self._tqdm.fp)

    def close(self) -> None:
        self._tqdm.close()


def progress_parts(metrics: Mapping[str, float], staleness: float | None) -> list[str]:
    """The parts of a line of progress: loss and metrics, and the staleness unless it is None."""
    parts = metric_parts(metrics)
    return parts if staleness is None else [*parts, f"staleness {staleness:.1f}"]


def metric_parts(metrics: Mapping[str, float]) -> list[str]:
    return [f"{name} {format_metric_short(value)}" for name, value in metrics.items()]
