"""The speeds of workers: whether they differ, and how many updates each should compute in a synchronous step."""

from __future__ import annotations

import math
import statistics
from collections import defaultdict, deque
from collections.abc import Collection, Mapping
from typing import NamedTuple

import numpy as np

#: A worker's time is the median of so many, so that one stall or one short batch does not count.
_RECENT_TIMES = 3
#: No time counts as shorter than this, in seconds.
_SHORTEST_TIME = 1e-9
#: Times vary at least by this fraction from batch to batch, as far as the test for unequal workers is concerned.
_LEAST_NOISE = 0.1
#: A worker's deviation counts as far as it exceeds the noise times this, and has to add up to the noise times that.
_TOLERANCE = 1.5
_THRESHOLD = 7.0
#: The norm of this order estimates the longest of several times that vary by 10 %.
_NORM_ORDER = 18
#: The number of lengths of a step to choose from.
_CANDIDATES = 48
#: A step has at most so many updates more than there are workers: fewer and larger steps would cost accuracy.
_MOST_EXTRA_UPDATES = 4
#: The critical batch size is taken to be that of an update of each worker, and at least that of so many.
_LEAST_CRITICAL_UPDATES = 16


class Patience(NamedTuple):
    """For how many steps and seconds a worker has to differ from the others before that is believed."""

    steps: int
    seconds: float


class SpeedMonitor:
    """Keeps the workers' times, and finds out whether they differ by more than chance explains.

    The test is Page's CUSUM, in both directions, on the logarithm of a worker's time relative to the mean of its step.
    The noise is estimated from how these change from step to step.

    Args:
        patience: How long a difference has to last.
        least_noise: The fraction by which times are taken to vary at least.
        recent: The number of times of which `estimate` takes the median.

    Attributes:
        are_unequal: Set once the workers are found to differ, and never cleared.
    """

    def __init__(self, patience: Patience, least_noise: float = _LEAST_NOISE, recent: int = _RECENT_TIMES) -> None:
        self.are_unequal = False
        self._patience = patience
        self._least_noise = least_noise
        self._times: defaultdict[int, deque[float]] = defaultdict(lambda: deque(maxlen=recent))
        self._deviations: dict[int, float] = {}  # in the last step
        self._noises: deque[float] = deque(maxlen=16)
        self._evidence: dict[tuple[int, int], tuple[float, float]] = {}  # its sum and seconds, by worker and sign

    @property
    def seem_equal(self) -> bool:
        """Whether the workers have been compared in some steps, and were not found to differ."""
        return len(self._noises) >= _RECENT_TIMES and not self.are_unequal

    @property
    def noise(self) -> float:
        """The fraction by which a time varies by chance; known once two steps have been compared."""
        return max(self._least_noise, statistics.fmean(self._noises))

    def record(self, worker: int, seconds: float) -> None:
        """Note the time that a worker has needed for a batch."""
        self._times[worker].append(max(seconds, _SHORTEST_TIME))

    def estimate(self, workers: Collection[int]) -> dict[int, float]:
        """The seconds per batch of these workers; one that has not been measured counts as typical."""
        known = {worker: statistics.median_high(self._times[worker]) for worker in workers if self._times[worker]}
        typical = statistics.median(known.values()) if known else _SHORTEST_TIME
        return {worker: known.get(worker, typical) for worker in workers}

    def compare(self, workers: Collection[int]) -> bool:
        """Compare the last times of the workers that have taken part in a step; returns `are_unequal`."""
        logs = {worker: math.log(self._times[worker][-1]) for worker in workers}
        mean = statistics.fmean(logs.values())
        before = self._deviations
        self._deviations = {worker: log - mean for worker, log in logs.items()}
        if changes := [abs(self._deviations[worker] - before[worker]) for worker in logs.keys() & before.keys()]:
            self._noises.append(statistics.median(changes))  # about the standard deviation of one time
            if len(self._noises) == 1:  # only now can the first step be judged
                self._add_evidence(before, 0.0)
            self._add_evidence(self._deviations, math.exp(max(logs.values())))
        return self.are_unequal

    def _add_evidence(self, deviations: Mapping[int, float], step_seconds: float) -> None:
        noise = self.noise
        for worker, deviation in deviations.items():
            for sign in (1, -1):
                total, seconds = self._evidence.pop((worker, sign), (0.0, 0.0))
                excess = (sign * deviation / noise - _TOLERANCE) / _THRESHOLD
                total += min(excess, 1 / self._patience.steps)
                seconds += step_seconds
                if total >= 1 and excess > 0 and seconds >= self._patience.seconds:
                    self.are_unequal = True
                if total > 0:
                    self._evidence[worker, sign] = (min(total, 1.0), seconds)


class StepPlan(NamedTuple):
    """How long a step is expected to take, and the updates that each worker computes in it; 0 if it cannot keep up."""

    seconds: float
    shares: dict[int, int]


def plan_step(times: Mapping[int, float], keeps_size: bool = False) -> StepPlan:
    """Choose the length of a step with which training advances fastest.

    A step of K updates gains K / (K + C) of what one with infinitely many would, where C updates make the critical
    batch size (McCandlish et al. 2018, arXiv 1812.06162).

    Args:
        times: The seconds that each worker needs for an update.
        keeps_size: Whether a step is to have about as many updates as there are workers, and no more. At a fixed rate,
            larger steps would learn less in an epoch, and smaller ones would be noisier.
    """
    seconds = np.array(list(times.values()))
    shortest = seconds.min()
    relative = seconds / shortest
    lengths = np.geomspace(1, relative.max(), _CANDIDATES) * (1 + 1e-6)
    shares = np.floor(lengths[:, None] / relative)
    extra = np.maximum(shares - 1, 0)
    shares -= extra
    most_updates = len(times) if keeps_size else len(times) + _MOST_EXTRA_UPDATES
    room = most_updates - shares.sum(axis=1, keepdims=True)
    shares += np.floor(extra * room / np.maximum(room, extra.sum(axis=1, keepdims=True)).clip(min=1))
    durations = lengths * np.linalg.norm(shares * relative / lengths[:, None], _NORM_ORDER, axis=1)
    updates = shares.sum(axis=1)
    best = np.argmax(updates / (updates + max(len(times), _LEAST_CRITICAL_UPDATES)) / durations)
    repeats = most_updates // updates[best] if keeps_size else 1
    by_worker = dict(zip(times, map(int, repeats * shares[best]), strict=True))
    return StepPlan(float(repeats * durations[best] * shortest), by_worker)
