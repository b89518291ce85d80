"""Automatic shares for simulated workers."""

import random
from itertools import groupby

import pytest

from nnlo.data.cut import ShareSchedule, divide_rows
from nnlo.roles.compute.stats import RoundStats
from nnlo.roles.peers.shares import SharePolicy


def simulate(seconds, workers=4, batch=120, noise=0.0, rounds=300):
    """The successive sizes of the parts, if `seconds(worker, samples, step)` is a worker's time."""
    rng = random.Random(0)
    policy = SharePolicy([1] * workers, is_automatic=True)
    schedule = ShareSchedule(policy.shares)
    cuts = []
    for step in range(rounds):
        sizes = [rows.stop - rows.start for rows in divide_rows(batch, schedule.current, least=1)]
        cuts.append(sizes)
        stats = []
        for worker, size in enumerate(sizes):
            busy = seconds(worker, size, step) * rng.lognormvariate(0, noise)
            stats.append(RoundStats(size, 0, 1, True, busy, 0, 0, False, 0, 0, -1, []))
        schedule.advance()
        if policy.observe(stats):
            schedule.change(policy.shares, delay=12)
    return [sizes for sizes, _ in groupby(cuts)]


def test_shares_follow_a_worker_that_slows_down_and_recovers():
    cuts = simulate(lambda worker, samples, step: samples * (3 if worker == 1 and 50 < step < 150 else 1))
    assert cuts == [[30] * 4, [36, 12, 36, 36], [30] * 4]


@pytest.mark.parametrize("workers", [2, 4, 16])
@pytest.mark.parametrize("noise", [0.03, 0.1, 0.4])
def test_noise_keeps_equal_shares(workers, noise):
    assert len(simulate(lambda worker, samples, step: samples, workers, 32 * workers, noise, rounds=1000)) == 1


def test_a_stall_keeps_equal_shares():
    assert len(simulate(lambda worker, samples, step: samples * (50 if worker and step % 20 < 3 else 1))) == 1


def test_shares_of_unequal_workers_settle_despite_noise():
    cuts = simulate(lambda worker, samples, step: samples * (1 if worker else 3), noise=0.1, rounds=2000)
    assert len(cuts) <= 3
    assert cuts[-1] == pytest.approx([12, 36, 36, 36], rel=0.1)


@pytest.mark.parametrize(
    ("costs", "batch", "sizes"),
    [([1, 9, 9, 9], 120, [60, 20, 20, 20]), ([99, 1, 1, 1], 20, [2, 6, 6, 6]), ([99, 1, 1, 1], 7, [1, 2, 2, 2])],
)
def test_shares_have_limits(costs, batch, sizes):
    assert simulate(lambda worker, samples, step: samples * costs[worker], batch=batch)[1:] == [sizes]


def test_a_worker_with_a_constant_time_gets_its_share_back():
    assert simulate(lambda worker, samples, step: samples if worker else 90) == [[30] * 4, [12, 36, 36, 36], [30] * 4]


def test_a_second_slowdown_is_not_taken_for_a_constant_time():
    cuts = simulate(lambda worker, samples, step: samples * (1 if worker else 1.5 if step < 15 else 3))
    assert cuts[-1] == [12, 36, 36, 36]


@pytest.mark.parametrize(("is_automatic", "shares"), [(True, (80, 20, 20)), (False, (58, 2, 2))])
def test_only_automatic_shares_are_limited_after_a_loss(is_automatic, shares):
    policy = SharePolicy([58, 58, 2, 2], is_automatic)
    policy.keep_workers([0, 2, 3])
    assert policy.shares == shares
