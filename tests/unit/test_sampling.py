"""The cases that a test marked `sampled` keeps."""

from __future__ import annotations

from collections import Counter
from itertools import product

from tests.support.sampling import choose_cases


def test_each_value_runs_about_equally_often_in_the_fewest_cases():
    axes = [[(name, value) for value in range(size)] for name, size in [("a", 2), ("b", 12), ("c", 3)]]
    cases = [list(case) for case in product(*axes)]
    chosen = choose_cases(cases)
    uses = Counter(value for index in chosen for value in cases[index])
    assert [[uses[value] for value in axis] for axis in axes] == [[6, 6], [1] * 12, [4, 4, 4]]
