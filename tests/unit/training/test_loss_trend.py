"""A loss curve tells a fall from noise and from convergence, in constant memory."""

from __future__ import annotations

import math

import numpy as np
import pytest

from nnlo.training.loss_trend import LossTrend


def judge(losses, epochs) -> bool:
    return follow(losses).is_falling(losses.reshape(epochs, -1).mean(1).tolist())


def follow(losses) -> LossTrend:
    curve = LossTrend()
    for loss in losses:
        curve.add(float(loss))
    return curve


#: The loss at the share t of a run, and whether it still falls at the end.
SHAPES = {
    "halfway": (lambda t: 0.3 + 2 * np.exp(-2 * t), True),
    "hardly begun": (lambda t: 2.3 - 0.1 * t, True),
    "negative": (lambda t: -1 - t, True),
    "converged": (lambda t: 0.3 + 2 * np.exp(-20 * t), False),
    "halving near zero": (lambda t: 2 * np.exp(-8 * t), False),
    "solved late": (lambda t: np.where(t < 0.6, 0.7, 0.0), False),
    "rising": (lambda t: 1 + (t - 0.4) ** 2, False),
    "constant": (np.ones_like, False),
}


@pytest.mark.parametrize(("updates", "epochs"), [(40, 1), (40, 4), (1000, 5), (20_000, 100)])
@pytest.mark.parametrize("shape", SHAPES)
def test_only_a_clear_fall_counts(shape, updates, epochs):
    function, falls = SHAPES[shape]
    noise = np.random.default_rng(0).normal(0, 0.003, updates)
    assert judge(function(np.linspace(0, 1, updates)) + noise, epochs) == falls


def test_noise_is_hardly_ever_a_fall():
    rng = np.random.default_rng(0)
    assert sum(judge(rng.normal(2, 0.3, 100), 4) for _ in range(300)) <= 3


def test_epochs_show_a_fall_that_the_noise_of_batches_hides():
    rng = np.random.default_rng(0)
    batches = rng.normal(2, 0.3, 25)
    losses = np.concatenate([rng.permutation(batches) - 0.01 * epoch for epoch in range(4)])
    assert not follow(losses).is_falling()
    assert judge(losses, 4)


def test_a_few_updates_are_not_judged():
    assert [follow(np.linspace(2, 1, count)).is_falling() for count in (0, 15, 16)] == [False, False, True]


def test_points_are_means_of_equal_stretches():
    losses = np.random.default_rng(0).random(1000)
    assert follow(losses).points == pytest.approx(losses.reshape(125, 8).mean(1))


def test_an_update_without_a_loss_is_left_out():
    assert follow([1, math.nan, 2]) == follow([1, 2])


def test_a_saved_curve_goes_on():
    losses = np.random.default_rng(0).random(700).tolist()
    curve = LossTrend(**follow(losses[:301]).state_dict())
    for loss in losses[301:]:
        curve.add(loss)
    assert curve == follow(losses)
