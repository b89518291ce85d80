"""The workers' shares of a split batch: fixed, or following their speeds.

Every worker and rank 0 derive the shares from the statistics of the same rounds, so they agree without a message.
After the loss of a worker, the others may be a round apart, and take the shares of rank 0.

With `batch_shares="auto"`:

- Shares become unequal only if speeds differ for at least 8 steps and 0.8 s, and the expected gain is at least 5 %,
  since each new batch shape costs time on a GPU. Batches that were read ahead keep their shares.
- A share is at most twice the equal share, and has at least 2 samples if the global batch allows.
- If a smaller share does not make a worker faster, the worker gets its earlier share back.
"""

from __future__ import annotations

import heapq
import math
import statistics
from collections import defaultdict, deque
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from nnlo.data.cut import LEAST_PART, Shares, divide_rows
from nnlo.roles.compute.stats import RoundStats

#: Rounds are joined into measurements of at least so many seconds, which span several time slices of a shared core.
_MEASURED_SECONDS = 0.1
#: A change of the shares takes at least so many measurements.
_MEASUREMENTS = 8
_LEAST_NOISE = 0.03
#: A new shape costs a GPU time, so new shares have to shorten a step by this fraction, and by more than the noise.
_LEAST_GAIN = 0.05
#: Equal shares return once they make a step at most this fraction longer than the best shares do.
_EQUAL_TOLERANCE = 0.02
#: A share is at most this multiple of the equal share, which bounds a worker's memory.
_MOST_GROWTH = 2
#: A worker gets its share back unless a smaller share has saved this fraction of the expected time.
_LEAST_SAVING = 0.25
#: The worker then keeps the share until its time changes by this factor.
_OTHER_SPEED = 1.25
#: A worker's time is the median of this many recent times, so that one stall or one short batch does not count.
_RECENT_TIMES = 3
#: The shortest time that counts, in seconds. A time of 0 would have no logarithm.
_SHORTEST_TIME = 1e-9
#: Times vary at least by this fraction from batch to batch, as far as the test for unequal workers is concerned.
_DEFAULT_NOISE = 0.1
#: A worker's deviation from the mean is evidence only as far as it exceeds this multiple of the noise.
_TOLERANCE = 1.5
#: Workers are unequal once a worker's evidence adds up to this multiple of the noise.
_THRESHOLD = 7.0


class _Part(NamedTuple):
    """A worker's samples of a full batch, and its time for them."""

    samples: int
    seconds: float


class SharePolicy:
    """Decides the shares. A caller may take any number of rounds to put new shares into effect.

    Args:
        shares: The first shares.
        is_automatic: Whether they follow the speeds.

    Attributes:
        shares: The latest decision.
        in_effect: The shares by which the last round was cut.
    """

    def __init__(self, shares: Sequence[int], is_automatic: bool) -> None:
        self._is_automatic = is_automatic
        self.restart(shares)

    def restart(self, shares: Sequence[int]) -> None:
        """Go on with these shares, as for another group of workers, and forget all times."""
        self.shares = self.in_effect = tuple(shares)
        self._batch_size = 0
        self._rounds: list[Sequence[RoundStats]] = []  # of the next measurement
        self._seconds = 0.0
        self._before_change: list[_Part] = []
        self._floors: dict[int, _Part] = {}
        self._forget_times()

    def _forget_times(self) -> None:
        self._speeds = SpeedMonitor(Patience(_MEASUREMENTS, 0.0), _LEAST_NOISE, _MEASUREMENTS - 1)
        self._measurements = 0

    def keep_workers(self, workers: Sequence[int]) -> None:
        """Go on with only these workers, in the same proportions as far as the limits of automatic shares allow."""
        shares = tuple(self.shares[worker] for worker in workers)
        if self._is_automatic and max(shares) * len(shares) > _MOST_GROWTH * sum(shares):
            shares = _balance(self._batch_size or sum(self.shares), [_Part(share, 1.0) for share in shares], {})
        self.restart(shares)

    def observe(self, stats: Sequence[RoundStats]) -> bool:
        """Take in the statistics of a round; returns whether `shares` has changed."""
        if not self._is_automatic or not all(worker.samples for worker in stats):
            return False
        samples = [worker.samples for worker in stats]
        if self.in_effect != self.shares and _distance(samples, self.in_effect) < _distance(samples, self.shares):
            return False
        self.in_effect = self.shares
        self._batch_size = max(self._batch_size, sum(samples) // stats[0].batches, len(stats))
        self._rounds.append(stats)
        self._seconds += max(worker.busy for worker in stats)
        if self._seconds < _MEASURED_SECONDS:
            return False
        parts = self._measure()
        if self._measurements >= _MEASUREMENTS:
            self._decide(parts)
        return self.shares != self.in_effect

    def _measure(self) -> list[_Part]:
        """Join the last rounds into a measurement; returns each worker's part with its typical time."""
        workers = range(len(self.shares))
        sizes = _list_sizes(self._batch_size, self.shares)
        for worker, rounds in enumerate(zip(*self._rounds, strict=True)):
            seconds = math.fsum(stats.busy for stats in rounds)
            self._speeds.record(worker, seconds * sizes[worker] / sum(stats.samples for stats in rounds))
        self._speeds.compare(workers)
        self._measurements += 1
        self._rounds = []
        self._seconds = 0.0
        return [_Part(sizes[worker], seconds) for worker, seconds in self._speeds.estimate(workers).items()]

    def _decide(self, parts: list[_Part]) -> None:
        self._update_floors(parts)
        is_starved = any(parts[worker].samples < floor.samples for worker, floor in self._floors.items())
        if not (is_starved or self._speeds.are_unequal):
            return
        best = _balance(self._batch_size, parts, self._floors)
        shortest = _predict_step(parts, best)
        gain = 1 - shortest / max(part.seconds for part in parts)
        equal = (1,) * len(parts)
        if _predict_step(parts, _list_sizes(self._batch_size, equal)) <= (1 + _EQUAL_TOLERANCE) * shortest:
            self.shares = equal
        elif is_starved or gain > max(_LEAST_GAIN, self._speeds.noise):
            self.shares = best
        if self.shares != self.in_effect and not is_starved:
            self._before_change = parts
        self._forget_times()

    def _update_floors(self, parts: list[_Part]) -> None:
        """Note the workers whose time has not fallen with their share, and forget those whose speed has changed."""
        for worker, before in enumerate(self._before_change):
            expected = 1 - parts[worker].samples / before.samples
            saved = 1 - parts[worker].seconds / before.seconds
            if expected >= _LEAST_GAIN and saved < _LEAST_SAVING * expected:
                self._floors[worker] = before
        self._before_change = []
        self._floors = {
            worker: floor
            for worker, floor in self._floors.items()
            if 1 / _OTHER_SPEED < parts[worker].seconds / floor.seconds < _OTHER_SPEED
        }


def _list_sizes(batch_size: int, shares: Shares) -> list[int]:
    return [rows.stop - rows.start for rows in divide_rows(batch_size, shares, least=1)]


def _distance(samples: Sequence[int], shares: Shares) -> float:
    """The fraction of a round's samples that would go to other workers with these shares."""
    total = sum(samples)
    whole = sum(shares)
    moved = sum(abs(count * whole - share * total) for count, share in zip(samples, shares, strict=True))
    return moved / (2 * total * whole)


def _predict_step(parts: Sequence[_Part], sizes: Sequence[int]) -> float:
    """The seconds of the slowest worker with parts of these sizes, if times are proportional to samples."""
    return max(part.seconds * size / part.samples for part, size in zip(parts, sizes, strict=True))


def _balance(batch_size: int, parts: Sequence[_Part], floors: dict[int, _Part]) -> Shares:
    """The sizes with the shortest step: each further sample goes to the worker that would finish it first."""
    workers = range(len(parts))
    least = min(LEAST_PART, batch_size // len(parts))
    most = _MOST_GROWTH * batch_size // len(parts)
    sizes = [floors[worker].samples if worker in floors else least for worker in workers]
    offers = (
        (part.seconds * size / part.samples, worker)
        for worker, part in enumerate(parts)
        for size in range(sizes[worker] + 1, most + 1)
    )
    for _, worker in heapq.nsmallest(batch_size - sum(sizes), offers):
        sizes[worker] += 1
    return tuple(sizes)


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

    def __init__(self, patience: Patience, least_noise: float = _DEFAULT_NOISE, recent: int = _RECENT_TIMES) -> None:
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
