"""Whether workers differ in speed."""

from collections.abc import Sequence

import numpy as np

from nnlo.roles.peers.shares import Patience, SpeedMonitor


def steps_until_unequal(times: Sequence[float], jitter: float, patience: Patience, steps: int) -> int | None:
    monitor = SpeedMonitor(patience)
    noise = np.random.default_rng(0).normal(1, jitter, (steps, len(times)))
    for step, factors in enumerate(noise, 1):
        for worker, seconds in enumerate(factors * times):
            monitor.record(worker, seconds)
        if monitor.compare(range(len(times))):
            return step
    return None


def test_speeds_differ_only_beyond_the_noise_and_the_patience() -> None:
    at_once = Patience(2, 0.0)
    assert steps_until_unequal([1] * 32, 0.1, at_once, 1000) is None
    assert steps_until_unequal([1] * 32, 0.2, at_once, 1000) is None
    assert steps_until_unequal([3] + [1] * 31, 0.1, at_once, 9) == 2
    assert steps_until_unequal([2] * 16 + [1] * 16, 0.1, at_once, 9) <= 3
    assert steps_until_unequal([1.4] + [1] * 31, 0.1, at_once, 9) <= 6
    assert steps_until_unequal([4] + [1] * 7, 0.0, Patience(5, 0.5), 99) == 5
    assert steps_until_unequal([0.04] + [0.01] * 7, 0.0, Patience(5, 0.5), 99) == 14
