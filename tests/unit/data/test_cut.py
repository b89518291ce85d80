"""The parts into which a batch is cut."""

import random

import pytest

from nnlo.data.cut import choose_least_part, cut_batch
from nnlo.errors import OptionsError


def sizes_of(parts):
    return [part.stop - part.start for part in parts]


@pytest.mark.parametrize(
    ("samples", "shares", "sizes"),
    [
        (10, [1, 1, 1], [4, 3, 3]),
        (5, [1, 1, 1], [3, 2, 0]),
        (1, [1, 1], [1, 0]),
        (0, [1, 1], [0, 0]),
        (20, [3, 3, 2, 2], [6, 6, 4, 4]),
        (6, [100, 1, 1], [2, 2, 2]),
        (3, [1, 2], [0, 3]),
    ],
)
def test_parts_follow_the_shares(samples, shares, sizes):
    assert sizes_of(cut_batch(samples, shares)) == sizes


def test_parts_cover_the_batch_and_keep_their_least_size():
    rng = random.Random(0)
    for _ in range(500):
        rows = range(rng.randint(2, 40))
        shares = [rng.randint(1, 9) for _ in range(rng.randint(1, 8))]
        least = rng.randint(1, 2)
        parts = cut_batch(len(rows), shares, least)
        assert [row for part in parts for row in rows[part]] == list(rows)
        assert sum(size >= least for size in sizes_of(parts)) == min(len(shares), len(rows) // least)
        assert all(size == 0 or size >= least for size in sizes_of(parts))


def test_without_a_least_part_rounding_decides():
    assert sizes_of(cut_batch(2, [1] * 4, 0)) == [1, 0, 1, 0]


def test_the_least_part_is_one_only_if_full_batches_need_it():
    assert [choose_least_part(size, 3) for size in (3, 5, 6, 100)] == [1, 1, 2, 2]
    with pytest.raises(OptionsError, match="a batch of 2 is too small for 3 workers"):
        choose_least_part(2, 3)
