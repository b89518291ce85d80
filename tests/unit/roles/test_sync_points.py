"""At which samples epochs end."""

from __future__ import annotations

import pytest

from nnlo.roles.sync_points import SyncPointSchedule


def closed(steps: list[int], epochs: int, cut: bool = False) -> list[int]:
    """The numbers of the epochs that end at each step, of 10 samples each, if training finishes with the last one."""
    marks, found = SyncPointSchedule(10, epochs, None, cut), []
    for clock in steps:
        finished = clock == steps[-1]
        while marks.has_skipped_epoch(clock, finished):
            marks.advance(clock, 0, False)
            found.append(marks.epochs_closed)
        if marks.is_due(clock, 0, finished):
            marks.advance(clock, 0, finished)
            found.append(marks.epochs_closed)
    return found


def test_an_epoch_ends_where_its_samples_are_over() -> None:
    assert closed([5, 10, 15, 20, 25, 30], epochs=3) == [1, 2, 3]
    assert closed([8, 16, 24, 30], epochs=3) == [1, 2, 3]


@pytest.mark.parametrize("last", [18, 20])
def test_after_a_loss_the_last_epoch_has_the_last_samples(last: int) -> None:
    """Training ends with fewer samples than expected, maybe with just enough for the epoch before."""
    assert closed([5, 10, 15, last], epochs=3) == [1, 3]


def test_a_number_of_steps_may_end_anywhere() -> None:
    assert closed([5, 10, 15], epochs=1, cut=True) == [1, 2]
    assert closed([5, 10, 15, 20], epochs=1, cut=True) == [1, 2]
