"""Adds up the updates that the master receives into one history entry per epoch."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from typing import Any

from nnlo.model.batch_step import MetricTracker
from nnlo.model.metric_sums import compute_means, has_weights, with_unit_weights

Entry = dict[str, Any]

_COUNT_KEYS = ("epoch", "seconds", "samples", "updates", "evaluations", "bytes_up", "bytes_down")
_UNAPPLIED_KEYS = ("refused", "refused_samples", "late", "late_samples", "skipped", "skipped_samples")
_UNAPPLIED_SAMPLES = ("refused_samples", "late_samples", "skipped_samples")
#: The key of the epoch whose weights a callback would restore if the training ended with this entry.
RESTORED_EPOCH = "restored_epoch"
#: The keys of a history entry that are not its loss or metrics.
NON_METRIC_KEYS = frozenset(
    (*_COUNT_KEYS, *_UNAPPLIED_KEYS, "staleness", "samples_per_second", "lr", "ranks", RESTORED_EPOCH)
)


class WorkerTotals:
    """The totals of one worker since the epoch began; `sums` are in the order of the recorder's metric names."""

    __slots__ = ("busy_seconds", "bytes_down", "bytes_up", "late", "refused", "samples", "skipped", "sums", "updates")

    def __init__(self, num_sums: int) -> None:
        self.samples = 0
        self.updates = 0
        self.refused = 0
        self.late = 0
        self.skipped = 0
        self.bytes_up = 0
        self.bytes_down = 0
        self.busy_seconds = 0.0
        self.sums = [0.0] * num_sums


class WeightedLogs(dict[str, Any]):
    """The logs of an update with weights. Its means do not tell how much it counts, so it keeps its `sums` as well."""

    def __init__(self, names: Sequence[str], sums: Sequence[float]) -> None:
        super().__init__()
        self.names = tuple(names)
        self.sums = sums


class EpochRecorder:
    """Totals of the current epoch, kept as plain Python numbers, since they change with every update.

    Args:
        metric_names: The names of the sums that come with each update, of which the first is "loss".
        clock: The training time, in seconds. The first epoch begins when the recorder is created.
        tracker: Computes the model's own metrics from the last of the sums.

    Attributes:
        total_steps: The steps of all epochs.
    """

    total_steps = 0

    def __init__(
        self, metric_names: Sequence[str], clock: Callable[[], float], tracker: MetricTracker | None = None
    ) -> None:
        self.metric_names = tuple(metric_names)
        self._tracker = tracker
        self._state_start = len(metric_names) - (tracker.size if tracker else 0)
        self.seconds = clock
        self._indices = range(len(self.metric_names))
        self._is_weighted = has_weights(self.metric_names)
        self._reset()

    def _reset(self) -> None:
        self._start_time = self.seconds()
        self._totals_by_worker: defaultdict[int, WorkerTotals] = defaultdict(
            partial(WorkerTotals, len(self.metric_names))
        )
        self._staleness_counts: dict[int, int] = {}
        self._steps = 0
        self._unapplied = dict.fromkeys(_UNAPPLIED_SAMPLES, 0)

    def state_dict(self) -> Entry:
        """The totals of the current epoch."""
        tallies = {
            worker: {name: getattr(tally, name) for name in WorkerTotals.__slots__}
            for worker, tally in self._totals_by_worker.items()
        }
        return {
            "began": self._start_time,
            "tallies": tallies,
            "delays": dict(self._staleness_counts),
            "steps": self._steps,
            **self._unapplied,
        }

    def load_state_dict(self, state: Entry) -> None:
        """Continue the epoch that `state_dict` describes."""
        self._reset()
        self._start_time = state["began"]
        self._steps = state["steps"]
        self._staleness_counts = dict(state["delays"])
        self._unapplied = {key: state[key] for key in _UNAPPLIED_SAMPLES}
        for worker, saved in state["tallies"].items():
            tally = self._totals_by_worker[worker]
            for name, value in saved.items():
                setattr(tally, name, value)
            if self._tracker and len(tally.sums) != len(self.metric_names):  # saved without the model's own metrics
                names = self.metric_names[: self._state_start]
                sums = tally.sums[: len(names)]
                if self._is_weighted:
                    sums = with_unit_weights(names, sums[: len(names) // 2], tally.samples)
                tally.sums = (sums + [0.0] * len(self._indices))[: len(self._indices)]
            if self._is_weighted and len(tally.sums) <= len(self.metric_names) // 2:  # saved without weights
                tally.sums = with_unit_weights(self.metric_names, tally.sums, tally.samples)
            elif not self._is_weighted and len(tally.sums) == 2 * len(self.metric_names):
                tally.sums = tally.sums[: len(self.metric_names)]  # of divided batches, which have counted by samples

    def record_update(self, worker: int, samples: int, sums: Sequence[float], delay: int, busy_seconds: float) -> None:
        """Count an update that was applied. Steps are counted separately, since one may combine several updates.

        `sums` has the loss and each metric, summed over the `samples`. `delay` is the staleness in steps of the centre.
        """
        tally = self._totals_by_worker[worker]
        tally.samples += samples
        tally.updates += 1
        tally.busy_seconds += busy_seconds
        totals = tally.sums
        for index in self._indices:
            totals[index] += sums[index]
        delays = self._staleness_counts
        delays[delay] = delays.get(delay, 0) + 1

    def step_logs(self, position: Mapping[str, float], samples: int, sums: Sequence[float]) -> Entry:
        """The logs of a step for callbacks: the entries of `position`, and the means of `sums` over its `samples`."""
        sums = sums[: len(self.metric_names)]  # a user's loop sends further numbers for `log_every`
        logs = WeightedLogs(self.metric_names, sums) if self._is_weighted and not self._tracker else {}
        logs.update(position)
        logs.update(self._compute_metrics(sums, samples))
        return logs

    def _compute_metrics(self, sums: Sequence[float], samples: int) -> dict[str, float]:
        if self._tracker is None:
            return compute_means(self.metric_names, sums, samples)
        start = self._state_start
        tracked = self._tracker.compute(sums[start:]) if samples else dict.fromkeys(self._tracker.names, math.nan)
        return compute_means(self.metric_names[:start], sums[:start], samples) | tracked

    @property
    def has_steps(self) -> bool:
        """Whether there has been a step since the epoch began."""
        return self._steps > 0

    def record_step(self) -> None:
        """Count a step of the centre weights, which combines one or more updates."""
        self._steps += 1
        self.total_steps += 1

    def record_refused(self, worker: int, samples: int, counts: bool = True) -> None:
        """Count an update of `worker` that was not applied because it, or its sum with others, was not finite.

        Its loss and metrics are ignored. Of the parts of one batch, only one `counts` as an update.
        """
        self._totals_by_worker[worker].refused += counts
        self._unapplied["refused_samples"] += samples

    def record_skipped(self, worker: int, samples: int) -> None:
        """Count a batch of `worker` that could not be read; its samples still count towards the epoch."""
        self._totals_by_worker[worker].skipped += 1
        self._unapplied["skipped_samples"] += samples

    def record_late(self, worker: int, samples: int, busy_seconds: float) -> None:
        """Count an update of `worker` that came too late to be applied; its loss and metrics are ignored."""
        tally = self._totals_by_worker[worker]
        tally.late += 1
        tally.busy_seconds += busy_seconds
        self._unapplied["late_samples"] += samples

    def record_received(self, worker: int, nbytes: int) -> None:
        """Count a message of `nbytes` bytes from `worker`, or from an aggregator on behalf of it and others."""
        self._totals_by_worker[worker].bytes_up += nbytes

    def record_sent(self, worker: int, nbytes: int) -> None:
        """Count a message of `nbytes` bytes to `worker`."""
        self._totals_by_worker[worker].bytes_down += nbytes

    def worker_totals(self, worker: int) -> Entry:
        """The totals of a worker since the epoch began, as in a history entry."""
        return self._worker_entry(self._totals_by_worker[worker], self.seconds() - self._start_time)

    def close_epoch(self, epoch_number: int, clock_samples: int, lr: float | None, end: float | None = None) -> Entry:
        """End the epoch and begin the next.

        Args:
            epoch_number: Its number, from 1.
            clock_samples: The samples done since training began.
            lr: The learning rate, if there is one.
            end: The time at which it has ended, if that is not now.

        Returns:
            Its history entry, without the val_ metrics. A mean over nothing is NaN. The ranks' samples per second add
            up to the epoch's.
        """
        seconds = self.seconds() if end is None else end
        elapsed = seconds - self._start_time
        by_worker = sorted(self._totals_by_worker.items())
        tallies = [tally for _, tally in by_worker]
        entry = {
            "epoch": epoch_number,
            "seconds": seconds,
            "samples": clock_samples,
            "updates": self._steps,
            "refused": sum(tally.refused for tally in tallies),
            "refused_samples": self._unapplied["refused_samples"],
            "late": sum(tally.late for tally in tallies),
            "late_samples": self._unapplied["late_samples"],
            "skipped": sum(tally.skipped for tally in tallies),
            "skipped_samples": self._unapplied["skipped_samples"],
            **self._means(tallies),
            "staleness": _summarize_staleness(self._staleness_counts),
            "bytes_up": sum(tally.bytes_up for tally in tallies),
            "bytes_down": sum(tally.bytes_down for tally in tallies),
            "samples_per_second": _ratio(sum(tally.samples for tally in tallies), elapsed),
            "lr": lr,
            "ranks": {str(worker): self._worker_entry(tally, elapsed) for worker, tally in by_worker},
        }
        self._reset()
        self._start_time = seconds
        return entry

    def _means(self, tallies: Sequence[WorkerTotals]) -> dict[str, float]:
        samples = sum(tally.samples for tally in tallies)
        sums = [sum(tally.sums[index] for tally in tallies) for index in self._indices]
        return self._compute_metrics(sums, samples)

    def _worker_entry(self, tally: WorkerTotals, elapsed: float) -> Entry:
        return {
            "samples": tally.samples,
            "updates": tally.updates,
            "refused": tally.refused,
            "late": tally.late,
            "skipped": tally.skipped,
            **self._means([tally]),
            "busy_seconds": tally.busy_seconds,
            "samples_per_second": _ratio(tally.samples, elapsed),
            "bytes_up": tally.bytes_up,
            "bytes_down": tally.bytes_down,
        }


def _summarize_staleness(delays: dict[int, int]) -> dict[str, Any]:
    """Mean, maximum and histogram (index = delay) of {delay: number of updates}."""
    total = sum(delay * count for delay, count in delays.items())
    largest = max(delays, default=0)
    histogram = [delays.get(delay, 0) for delay in range(largest + 1)] if delays else []
    return {"mean": _ratio(total, sum(delays.values())), "max": largest, "histogram": histogram}


def _ratio(part: float, total: float) -> float:
    """part / whole; NaN if `total` is 0."""
    return part / total if total > 0 else math.nan


def repeats_training_scores(entry: Mapping[str, Any]) -> bool:
    """Whether an epoch has a loss without an update of its own, since it shares a long round with an earlier epoch."""
    return entry.get("updates") == 0 and math.isfinite(entry.get("loss", math.nan))


def split_metrics(entry: Mapping[str, Any], aliases: Collection[str] = ()) -> tuple[dict[str, float], dict[str, float]]:
    """The loss and metrics of a history entry, without `aliases`, as (training, validation with the prefix val_)."""
    metrics = {
        name: value
        for name, value in entry.items()
        if isinstance(value, (int, float)) and name not in NON_METRIC_KEYS and name.removeprefix("val_") not in aliases
    }
    train_metrics = {name: value for name, value in metrics.items() if not name.startswith("val_")}
    return train_metrics, {name: value for name, value in metrics.items() if name not in train_metrics}
