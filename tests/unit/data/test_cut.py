"""The parts into which a batch is cut."""

import random
from dataclasses import replace
from itertools import combinations, pairwise

import pytest

from nnlo.data.cut import SampleSizes, choose_least_part, cut_global_batch, divide_rows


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
    assert sizes_of(divide_rows(samples, shares)) == sizes


def test_parts_cover_the_batch_and_keep_their_least_size():
    rng = random.Random(0)
    for _ in range(500):
        rows = range(rng.randint(2, 40))
        shares = [rng.randint(1, 9) for _ in range(rng.randint(1, 8))]
        least = rng.randint(1, 2)
        parts = divide_rows(len(rows), shares, least)
        assert [row for part in parts for row in rows[part]] == list(rows)
        assert sum(size >= least for size in sizes_of(parts)) == min(len(shares), len(rows) // least)
        assert all(size == 0 or size >= least for size in sizes_of(parts))


def test_without_a_least_part_rounding_decides():
    assert sizes_of(divide_rows(2, [1] * 4, 0)) == [1, 0, 1, 0]


def test_the_least_part_is_one_only_if_full_batches_need_it():
    assert [choose_least_part(size, 3) for size in (3, 5, 6, 100)] == [1, 1, 2, 2]


@pytest.mark.parametrize(("batch", "sizes"), [(1, [1, 0, 0, 0, 0, 0]), (5, [3, 2, 0, 0, 0, 0])])
def test_a_batch_that_is_too_small_for_all_workers_has_parts_of_two(batch, sizes):
    assert sizes_of(cut_global_batch(batch, (1,) * 6, batch, None)) == sizes


def cost_of(bounds, sizes, shares):
    parts = zip(bounds, bounds[1:], shares, strict=False)
    return max((stop - start) * sizes[stop - 1] / share for start, stop, share in parts)


@pytest.mark.parametrize("least", [1, 2])
def test_no_cut_of_a_sorted_batch_is_cheaper(least):
    rng = random.Random(least)
    for _ in range(300):
        shares = tuple(rng.choice([1, 1, 2, 7]) for _ in range(rng.randint(1, 4)))
        samples = rng.randint(least * len(shares), 12)
        values = [round(rng.lognormvariate(1, 1), rng.choice([0, 5])) for _ in range(samples)]
        sizes = replace(SampleSizes.of(values), least_part=least).of_batch(range(samples))
        parts = cut_global_batch(samples, shares, 12, None, sizes)
        cuts = ([0, *inner, samples] for inner in combinations(range(1, samples), len(shares) - 1))
        allowed = [bounds for bounds in cuts if all(stop - start >= least for start, stop in pairwise(bounds))]
        found = [0, *(rows.stop for rows in parts)]
        assert found in allowed
        cheapest = min(cost_of(bounds, sorted(values), shares) for bounds in allowed)
        assert cost_of(found, sorted(values), shares) == pytest.approx(cheapest)


@pytest.mark.parametrize("size", [0, 3])
def test_equal_sizes_keep_the_usual_cut(size):
    sizes = SampleSizes.of([size] * 20).of_batch(range(20))
    assert cut_global_batch(20, (1,) * 9, 20, None, sizes) == divide_rows(20, (1,) * 9)


def test_workers_take_whole_fixed_micro_batches_by_size():
    sizes = SampleSizes.of([1] * 10 + [9, 9]).of_batch(range(12))
    assert sizes_of(cut_global_batch(12, (1, 1), 12, 2, sizes)) == [10, 2]
