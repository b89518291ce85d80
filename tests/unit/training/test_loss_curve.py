"""A loss curve tells a fall from noise and from convergence, in constant memory."""

from __future__ import annotations

import math

import numpy as np
import pytest

from nnlo.training.loss_curve import LossCurve


def follow(losses) -> LossCurve:
    curve = LossCurve()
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


@pytest.mark.parametrize("updates", [40, 1000, 20_000])
@pytest.mark.parametrize("shape", SHAPES)
def test_only_a_clear_fall_counts(shape, updates):
    function, falls = SHAPES[shape]
    noise = np.random.default_rng(0).normal(0, 0.003, updates)
    assert follow(function(np.linspace(0, 1, updates)) + noise).is_falling() == falls


def test_noise_is_hardly_ever_a_fall():
    rng = np.random.default_rng(0)
    assert sum(follow(rng.normal(2, 0.3, 100)).is_falling() for _ in range(300)) <= 3


def test_a_few_updates_are_not_judged():
    assert [follow(np.linspace(2, 1, count)).is_falling() for count in (0, 15, 16)] == [False, False, True]


def test_points_are_means_of_equal_stretches():
    losses = np.random.default_rng(0).random(1000)
    assert follow(losses).points == pytest.approx(losses.reshape(125, 8).mean(1))


def test_an_update_without_a_loss_is_left_out():
    assert follow([1, math.nan, 2]) == follow([1, 2])


def test_a_saved_curve_goes_on():
    losses = np.random.default_rng(0).random(700).tolist()
    curve = LossCurve(**follow(losses[:301]).state_dict())
    for loss in losses[301:]:
        curve.add(loss)
    assert curve == follow(losses)
