"""Ranks that share a process draw as if each were alone."""

from __future__ import annotations

import random

import numpy as np
import pytest
import torch
from numpy.random import MT19937

from nnlo.comm.virtual.rng import FastMT19937, RandomStates, SharedRandomState


def draw() -> tuple[float, ...]:
    """numpy keeps every other normal number for the next call."""
    return np.random.rand(), np.random.randn(), random.random(), random.gauss(), torch.rand(1).item()


@pytest.fixture(autouse=True)
def seeded() -> None:
    np.random.seed(3)
    random.seed(3)
    torch.manual_seed(3)


def test_each_rank_draws_what_it_would_alone() -> None:
    with RandomStates() as states:
        drawn: dict[int, list[tuple[float, ...]]] = {0: [], 1: []}
        for rank in (0, 1, 1, 0, 1, 0):
            states.switch_to(rank)
            drawn[rank].append(draw())
    alone = [draw() for _ in range(3)]
    assert drawn == {0: alone, 1: alone}


def test_ranks_may_share_the_states_and_the_caller_keeps_its_own() -> None:
    with SharedRandomState() as states:
        drawn = []
        for rank in (0, 1, 0):
            states.switch_to(rank)
            drawn.append(draw())
    assert drawn == [draw() for _ in range(3)]


def test_the_state_is_that_of_numpy() -> None:
    quick, plain = FastMT19937(5), MT19937(5)
    for _ in range(2):
        found, expected = quick.state["state"], plain.state["state"]
        assert (found["key"] == expected["key"]).all() and found["pos"] == expected["pos"]
        plain.random_raw(1000)
        quick.state = plain.state
    assert quick.random_raw() == plain.random_raw()
