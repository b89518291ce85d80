"""Checkpoints come after every epoch that can afford one, and at least every ten minutes; given intervals hold."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from nnlo.checkpoint.checkpointer import CheckpointTiming
from nnlo.training.config.checkpoint import CheckpointArguments

FOLDER = {"checkpoint": Path("cp")}


@pytest.fixture
def steady_checkpoints() -> None:
    """These tests have a clock of their own, so they take the real guess of a checkpoint's cost."""


def list_saves(options: dict[str, Any], epoch_seconds: int, cost: float, seconds: int, size: int = 0) -> list[int]:
    """The times of the checkpoints in a run with a step every second."""
    timing = CheckpointTiming(CheckpointArguments(**options), size, 0, 0.0)
    saves = []
    for now in range(1, seconds + 1):
        if timing.is_due(now // epoch_seconds, now):
            saves.append(now)
            timing.note_saved(now)
            timing.note_cost(cost)
    return saves


@pytest.mark.parametrize(
    ("options", "epoch_seconds", "expected"),
    [
        (FOLDER, 400, [400, 800, 1200, 1600]),
        (FOLDER, 1000, [600, 1000, 1600]),
        (FOLDER | {"checkpoint_interval": 2}, 400, [800, 1600]),
        (FOLDER | {"checkpoint_every": "15m"}, 1000, [900, 1000]),
        ({}, 100, [600, 1200]),
    ],
)
def test_cheap_checkpoints(options: dict[str, Any], epoch_seconds: int, expected: list[int]) -> None:
    assert list_saves(options, epoch_seconds, 0.1, 1700) == expected


def test_costly_checkpoints_end_epochs_and_take_at_most_a_twentieth() -> None:
    saves = list_saves(FOLDER, 7, 2.0, 3000)
    assert all(now % 7 == 0 for now in saves)
    assert 0.02 < 2.0 * len(saves) / 3000 <= 0.05


def test_a_large_model_is_not_saved_just_to_learn_the_cost() -> None:
    assert list_saves(FOLDER, 2, 1.0, 10, size=10**8) == []
