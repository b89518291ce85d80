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
from collections.abc import Sequence
from typing import NamedTuple

from nnlo.data.cut import LEAST_PART, Shares, divide_rows
from nnlo.roles.compute.stats import RoundStats

#: Rounds are joined into measurements of at least so many seconds, which span several time slices of a shared core.
_MEASURED_SECONDS = 0.1
#: A change of the shares takes at least so many measurements, in which a worker has to differ from the others.
_MEASUREMENTS = 8
#: Times vary at least by this fraction, as far as the test for unequal workers is concerned.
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
_RECENT_TIMES = _MEASUREMENTS - 1
#: The shortest time that counts, in seconds. A time of 0 would have no logarithm.
_SHORTEST_TIME = 1e-9
#: A worker's deviation from the mean is evidence only as far as it exceeds this multiple of the noise.
_TOLERANCE = 1.5
#: Workers are unequal once a worker's evidence adds up to this multiple of the noise.
_THRESHOLD = 7.0


class _Part(NamedTuple):
    """A worker's samples of a full batch, and its time for them."""

    samples: int
    seconds: float


class SharePolicy:
    """Decides which share of each batch a worker gets, from the times that the workers have needed.

    Batches that were read ahead keep their old shares, so a decision takes effect some rounds later. Until then,
    `observe` ignores the rounds.

    Args:
        shares: The first shares: a number for each worker, to which its part of a batch is proportional.
        is_automatic: Whether the shares follow the workers' speeds. If not, they never change.

    Attributes:
        shares: The shares that were decided last.
        in_effect: The shares by which the batch of the last round was cut.
    """

    def __init__(self, shares: Sequence[int], is_automatic: bool) -> None:
        self._is_automatic = is_automatic
        self.restart(shares)

    def restart(self, shares: Sequence[int]) -> None:
        """Go on with these shares, as for another group of workers, and forget all times."""
        self.shares = self.in_effect = tuple(shares)
        self._batch_size = 0
        self._rounds: list[Sequence[RoundStats]] = []  # the rounds that the next measurement will join
        self._seconds = 0.0
        self._before_change: list[_Part] = []
        self._floors: dict[int, _Part] = {}  # by worker, a part below which the worker has not become faster
        self._speeds = SpeedMonitor()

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
            return False  # this round was still cut by the old shares
        self.in_effect = self.shares
        self._batch_size = max(self._batch_size, sum(samples) // stats[0].batches, len(stats))
        self._rounds.append(stats)
        self._seconds += max(worker.busy for worker in stats)
        if self._seconds < _MEASURED_SECONDS:
            return False

        # Join the last rounds into a measurement: each worker's time for its part of a full batch.
        sizes = _list_sizes(self._batch_size, self.shares)
        times = []
        for size, rounds in zip(sizes, zip(*self._rounds, strict=True), strict=True):
            times.append(math.fsum(own.busy for own in rounds) * size / sum(own.samples for own in rounds))
        self._speeds.record(times)
        self._rounds = []
        self._seconds = 0.0
        if self._speeds.steps >= _MEASUREMENTS:
            self._decide(list(map(_Part, sizes, self._speeds.estimate())))
        return self.shares != self.in_effect

    def _decide(self, parts: list[_Part]) -> None:
        """Change `shares` if other shares shorten a step enough, or if a worker has less than its floor."""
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
        self._speeds = SpeedMonitor()

    def _update_floors(self, parts: list[_Part]) -> None:
        """Set a floor for each worker whose time has not fallen with its share; drop it once its speed changes."""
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


class SpeedMonitor:
    """Keeps the workers' times, and finds out whether they differ by more than chance explains.

    The test is Page's CUSUM, in both directions, on the logarithm of a worker's time relative to the mean of its step.
    The noise is estimated from how these deviations change from step to step, which a lasting difference of speed
    does not affect.

    Attributes:
        are_unequal: Set once the workers are found to differ, and never cleared.
    """

    def __init__(self) -> None:
        self.are_unequal = False
        self.steps = 0
        self._times: deque[list[float]] = deque(maxlen=_RECENT_TIMES)
        self._deviations: list[float] = []  # in the last step
        self._noises: deque[float] = deque(maxlen=16)
        self._evidence: defaultdict[tuple[int, int], float] = defaultdict(float)  # by worker and sign

    @property
    def noise(self) -> float:
        """The fraction by which a time varies by chance; known once two steps have been compared."""
        return max(_LEAST_NOISE, statistics.fmean(self._noises))

    def record(self, times: Sequence[float]) -> None:
        """Note the seconds that each worker has needed for a step, and compare them."""
        self.steps += 1
        self._times.append([max(seconds, _SHORTEST_TIME) for seconds in times])
        # Relative to the step's mean, so that a load which slows all workers alike is no difference.
        logs = [math.log(seconds) for seconds in self._times[-1]]
        mean = statistics.fmean(logs)
        before = self._deviations
        self._deviations = [log - mean for log in logs]
        if before:
            changes = [abs(new - old) for new, old in zip(self._deviations, before, strict=True)]
            self._noises.append(statistics.median(changes))  # about the standard deviation of one time
            if self.steps == 2:  # only now can the first step be judged
                self._add_evidence(before)
            self._add_evidence(self._deviations)

    def estimate(self) -> list[float]:
        """The seconds that each worker typically needs for a step."""
        return [statistics.median_high(own) for own in zip(*self._times, strict=True)]

    def _add_evidence(self, deviations: Sequence[float]) -> None:
        """Add a step's deviations to each worker's evidence of being slower (sign 1) and of being faster (sign -1)."""
        noise = self.noise
        for worker, deviation in enumerate(deviations):
            for sign in (1, -1):
                excess = (sign * deviation / noise - _TOLERANCE) / _THRESHOLD
                # One step counts only up to a cap, so that a single stall cannot reach the threshold, which is 1.
                total = self._evidence[worker, sign] + min(excess, 1 / _MEASUREMENTS)
                self.are_unequal |= total >= 1 and excess > 0
                # Evidence does not fall below 0. The upper limit lets it fade soon after a stall.
                self._evidence[worker, sign] = min(max(0.0, total), 1.0)
