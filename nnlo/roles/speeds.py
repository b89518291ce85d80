"""The speeds of workers, and whether they differ."""

from __future__ import annotations

import math
import statistics
from collections import defaultdict, deque
from collections.abc import Collection, Mapping
from typing import NamedTuple

#: A worker's time is the median of this many recent times, so that one stall or one short batch does not count.
_RECENT_TIMES = 3
#: The shortest time that counts, in seconds. A time of 0 would have no logarithm.
_SHORTEST_TIME = 1e-9
#: Times vary at least by this fraction from batch to batch, as far as the test for unequal workers is concerned.
_LEAST_NOISE = 0.1
#: A worker's deviation from the mean is evidence only as far as it exceeds this multiple of the noise.
_TOLERANCE = 1.5
#: Workers are unequal once a worker's evidence adds up to this multiple of the noise.
_THRESHOLD = 7.0


class Patience(NamedTuple):
    """For how many steps and seconds a worker has to differ from the others before the difference is believed."""

    steps: int
    seconds: float


class SpeedMonitor:
    """Keeps the workers' times, and finds out whether they differ by more than chance explains.

    The test is Page's CUSUM, in both directions, on the logarithm of a worker's time relative to the mean of its step.
    The noise is estimated from how these deviations change from step to step, which a lasting difference of speed
    does not affect.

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
    def noise(self) -> float:
        """The fraction by which a time varies by chance; known once two steps have been compared."""
        return max(self._least_noise, statistics.fmean(self._noises))

    def record(self, worker: int, seconds: float) -> None:
        """Note the time that a worker has needed for a batch."""
        self._times[worker].append(max(seconds, _SHORTEST_TIME))

    def estimate(self, workers: Collection[int]) -> dict[int, float]:
        """The seconds per batch of each worker. A worker that has not been measured gets the median of the others."""
        known = {worker: statistics.median_high(self._times[worker]) for worker in workers if self._times[worker]}
        typical = statistics.median(known.values()) if known else _SHORTEST_TIME
        return {worker: known.get(worker, typical) for worker in workers}

    def compare(self, workers: Collection[int]) -> bool:
        """Compare the last times of the workers that have taken part in a step; returns `are_unequal`."""
        # Relative to the step's mean, so that a load which slows all workers alike is no difference.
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
        """Add a step's deviations to each worker's evidence of being slower (sign 1) and of being faster (sign -1)."""
        noise = self.noise
        for worker, deviation in deviations.items():
            for sign in (1, -1):
                total, seconds = self._evidence.pop((worker, sign), (0.0, 0.0))
                excess = (sign * deviation / noise - _TOLERANCE) / _THRESHOLD
                # One step counts only up to a cap, so that a single stall cannot reach the threshold, which is 1.
                total += min(excess, 1 / self._patience.steps)
                seconds += step_seconds
                if total >= 1 and excess > 0 and seconds >= self._patience.seconds:
                    self.are_unequal = True
                # Evidence that has fallen to 0 is forgotten with its seconds. The cap lets it fade soon after a stall.
                if total > 0:
                    self._evidence[worker, sign] = (min(total, 1.0), seconds)
