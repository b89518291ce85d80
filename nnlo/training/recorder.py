"""Adds up the updates that the master receives into one history entry per epoch."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

from nnlo.model.sums import has_weights, means_of, with_unit_weights

Entry = dict[str, Any]

COUNTS = ("epoch", "seconds", "samples", "updates", "bytes_up", "bytes_down")
REFUSED = ("refused", "refused_samples", "late", "late_samples", "skipped", "skipped_samples")
NOT_FIGURES = frozenset((*COUNTS, *REFUSED, "staleness", "samples_per_second", "lr", "ranks"))
"""The keys of a history entry that are not its loss or metrics."""


class Tally:
    """The totals of one worker since the epoch began; `sums` are in the order of the recorder's metric names."""

    __slots__ = ("busy_seconds", "bytes_down", "bytes_up", "late", "refused", "samples", "skipped", "sums", "updates")

    def __init__(self, metrics: int) -> None:
        self.samples = self.updates = self.refused = self.late = self.skipped = self.bytes_up = self.bytes_down = 0
        self.busy_seconds = 0.0
        self.sums = [0.0] * metrics


class WeightedLogs(dict[str, Any]):
    """The logs of an update with weights. Its means do not tell how much it counts, so it keeps its `sums` as well."""

    def __init__(self, names: Sequence[str], sums: Sequence[float]) -> None:
        super().__init__()
        self.names = tuple(names)
        self.sums = sums


class Recorder:
    """Totals of the current epoch, kept as plain Python numbers, since `update` is called for every update.

    metric_names: the names of the sums that come with each update, of which the first is "loss".
    clock: the training clock, in seconds. The first epoch begins when the recorder is created.
    """

    def __init__(self, metric_names: Sequence[str], clock: Callable[[], float]) -> None:
        self.metric_names = tuple(metric_names)
        self.seconds = clock
        self._places = range(len(self.metric_names))
        self._is_weighted = has_weights(self.metric_names)
        self._begin()

    def _begin(self) -> None:
        self._began = self.seconds()
        self._tallies: defaultdict[int, Tally] = defaultdict(partial(Tally, len(self.metric_names)))
        self._delays: dict[int, int] = {}
        self._steps = self._refused_samples = self._late_samples = self._skipped_samples = 0

    def state_dict(self) -> Entry:
        """The totals of the current epoch."""
        tallies = {
            worker: {name: getattr(tally, name) for name in Tally.__slots__} for worker, tally in self._tallies.items()
        }
        return {
            "began": self._began, "tallies": tallies, "delays": dict(self._delays), "steps": self._steps,
            "refused_samples": self._refused_samples, "late_samples": self._late_samples,
            "skipped_samples": self._skipped_samples,
        }  # fmt: skip

    def load_state_dict(self, state: Entry) -> None:
        """Continue that epoch."""
        self._begin()
        self._began, self._steps, self._delays = state["began"], state["steps"], dict(state["delays"])
        self._refused_samples, self._late_samples = state["refused_samples"], state["late_samples"]
        self._skipped_samples = state["skipped_samples"]
        for worker, saved in state["tallies"].items():
            tally = self._tallies[worker]
            for name, value in saved.items():
                setattr(tally, name, value)
            if self._is_weighted and len(tally.sums) <= len(self.metric_names) // 2:  # saved without weights
                tally.sums = with_unit_weights(self.metric_names, tally.sums, tally.samples)

    def update(self, worker: int, samples: int, sums: Sequence[float], delay: int, busy_seconds: float) -> None:
        """Count an update of `worker` that was applied; `delay` is its staleness, in centre steps.

        sums: the loss and each metric, summed over its samples. busy_seconds: the time that the worker computed for it.
        The step itself is counted by `step`, since one step may combine several updates.
        """
        tally = self._tallies[worker]
        tally.samples += samples
        tally.updates += 1
        tally.busy_seconds += busy_seconds
        own = tally.sums
        for place in self._places:
            own[place] += sums[place]
        delays = self._delays
        delays[delay] = delays.get(delay, 0) + 1

    def step_logs(self, position: Mapping[str, float], samples: int, sums: Sequence[float]) -> Entry:
        """The logs of a step for callbacks: the entries of `position`, and the means of `sums` over its `samples`."""
        logs = WeightedLogs(self.metric_names, sums) if self._is_weighted else {}
        logs.update(position)
        logs.update(means_of(self.metric_names, sums, samples))
        return logs

    @property
    def begun(self) -> bool:
        """Whether there has been a step since the epoch began."""
        return self._steps > 0

    def step(self) -> None:
        """Count a step of the centre, which combines one or more updates."""
        self._steps += 1

    def refused(self, worker: int, samples: int) -> None:
        """Count an update of `worker` that was not applied because it, or its sum with others, was not finite.

        Its loss and metrics are ignored.
        """
        self._tallies[worker].refused += 1
        self._refused_samples += samples

    def skipped(self, worker: int, samples: int) -> None:
        """Count a batch of `worker` that could not be read; its samples still count towards the epoch."""
        self._tallies[worker].skipped += 1
        self._skipped_samples += samples

    def late(self, worker: int, samples: int, busy_seconds: float) -> None:
        """Count an update of `worker` that came too late to be applied; its loss and metrics are ignored."""
        tally = self._tallies[worker]
        tally.late += 1
        tally.busy_seconds += busy_seconds
        self._late_samples += samples

    def received(self, worker: int, nbytes: int) -> None:
        """Count a message of `nbytes` bytes from `worker`, or from a master on behalf of it and others."""
        self._tallies[worker].bytes_up += nbytes

    def replied(self, worker: int, nbytes: int) -> None:
        """Count a message of `nbytes` bytes to `worker`."""
        self._tallies[worker].bytes_down += nbytes

    def so_far(self, worker: int) -> Entry:
        """The totals of a worker since the epoch began, as in a history entry."""
        return self._rank(self._tallies[worker], self.seconds() - self._began)

    def close_epoch(self, epoch_number: int, clock_samples: int, lr: float | None) -> Entry:
        """End the epoch and begin the next; returns its history entry, without the val_ metrics.

        epoch_number counts from 1; clock_samples is the master's clock. A mean over nothing is NaN. The ranks' samples
        per second add up to the epoch's.
        """
        seconds = self.seconds()
        elapsed = seconds - self._began
        tallies = [tally for _, tally in sorted(self._tallies.items())]
        entry = {
            "epoch": epoch_number,
            "seconds": seconds,
            "samples": clock_samples,
            "updates": self._steps,
            "refused": sum(tally.refused for tally in tallies),
            "refused_samples": self._refused_samples,
            "late": sum(tally.late for tally in tallies),
            "late_samples": self._late_samples,
            "skipped": sum(tally.skipped for tally in tallies),
            "skipped_samples": self._skipped_samples,
            **self._means(tallies),
            "staleness": staleness(self._delays),
            "bytes_up": sum(tally.bytes_up for tally in tallies),
            "bytes_down": sum(tally.bytes_down for tally in tallies),
            "samples_per_second": ratio(sum(tally.samples for tally in tallies), elapsed),
            "lr": lr,
            "ranks": {str(worker): self._rank(tally, elapsed) for worker, tally in sorted(self._tallies.items())},
        }
        self._begin()
        self._began = seconds
        return entry

    def _means(self, tallies: Sequence[Tally]) -> dict[str, float]:
        samples = sum(tally.samples for tally in tallies)
        sums = [sum(tally.sums[place] for tally in tallies) for place in self._places]
        return means_of(self.metric_names, sums, samples)

    def _rank(self, tally: Tally, elapsed: float) -> Entry:
        return {
            "samples": tally.samples,
            "updates": tally.updates,
            "refused": tally.refused,
            "late": tally.late,
            "skipped": tally.skipped,
            **self._means([tally]),
            "busy_seconds": tally.busy_seconds,
            "samples_per_second": ratio(tally.samples, elapsed),
            "bytes_up": tally.bytes_up,
            "bytes_down": tally.bytes_down,
        }


def staleness(delays: dict[int, int]) -> dict[str, Any]:
    """Mean, maximum and histogram (index = delay) of {delay: number of updates}."""
    total = sum(delay * count for delay, count in delays.items())
    top = max(delays, default=0)
    histogram = [delays.get(delay, 0) for delay in range(top + 1)] if delays else []
    return {"mean": ratio(total, sum(delays.values())), "max": top, "histogram": histogram}


def ratio(part: float, whole: float) -> float:
    """part / whole; NaN if `whole` is 0."""
    return part / whole if whole > 0 else math.nan


def figures_of(entry: Mapping[str, Any]) -> tuple[dict[str, float], dict[str, float]]:
    """The loss and metrics of a history entry, as (training, validation); the latter have the prefix val_."""
    known = {
        name: value for name, value in entry.items() if isinstance(value, (int, float)) and name not in NOT_FIGURES
    }
    trained = {name: value for name, value in known.items() if not name.startswith("val_")}
    return trained, {name: value for name, value in known.items() if name not in trained}
