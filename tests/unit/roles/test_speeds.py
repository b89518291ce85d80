"""Whether workers differ in speed."""

from collections.abc import Sequence
from unittest import mock

import numpy as np

from nnlo.roles.peers.shares import SpeedMonitor


def steps_until_unequal(times: Sequence[float], jitter: float, patience: int, steps: int) -> int | None:
    monitor = SpeedMonitor()
    noise = np.random.default_rng(0).normal(1, jitter, (steps, len(times)))
    with mock.patch.multiple("nnlo.roles.peers.shares", _MEASUREMENTS=patience, _LEAST_NOISE=0.1):
        for step, factors in enumerate(noise, 1):
            monitor.record((factors * times).tolist())
            if monitor.are_unequal:
                return step
    return None


def test_speeds_differ_only_beyond_the_noise_and_the_patience() -> None:
    at_once = 2
    assert steps_until_unequal([1] * 32, 0.1, at_once, 1000) is None
    assert steps_until_unequal([1] * 32, 0.2, at_once, 1000) is None
    assert steps_until_unequal([3] + [1] * 31, 0.1, at_once, 9) == 2
    assert steps_until_unequal([2] * 16 + [1] * 16, 0.1, at_once, 9) <= 3
    assert steps_until_unequal([1.4] + [1] * 31, 0.1, at_once, 9) <= 6
    assert steps_until_unequal([4] + [1] * 7, 0.0, 5, 99) == 5
    assert steps_until_unequal([0.04] + [0.01] * 7, 0.0, 5, 99) == 5
