"""The cases that a test marked `sampled` keeps."""

from __future__ import annotations

from collections import Counter
from itertools import product

import pytest

from tests.support.sampling import choose_cases, choose_unlike_cases


def test_each_value_runs_about_equally_often_in_the_fewest_cases():
    axes = [[(name, value) for value in range(size)] for name, size in [("a", 2), ("b", 12), ("c", 3)]]
    cases = [list(case) for case in product(*axes)]
    chosen = choose_cases(cases)
    uses = Counter(value for index in chosen for value in cases[index])
    assert [[uses[value] for value in axis] for axis in axes] == [[6, 6], [1] * 12, [4, 4, 4]]


@pytest.mark.parametrize(("most", "expected"), [(1, {0}), (3, {0, 4, 8}), (20, set(range(9)))])
def test_a_limit_keeps_the_first_case_and_others_with_other_values(most, expected):
    cases = [[("a", a), ("b", b)] for a in range(3) for b in range(3)]
    assert choose_unlike_cases(cases, most) == expected
