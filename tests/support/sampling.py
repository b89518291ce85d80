"""Thins out the product of a test's parameters if it is marked `sampled`, and leaves out tests marked `sweep`.

`--all-cases` turns both off.

A keyword of the mark keeps a single value of that parameter: `sampled(mpi="mpich")`.
"""

from __future__ import annotations

from collections import Counter, defaultdict

import pytest

#: A parameter's name, and the identity of one of its values: many values cannot be hashed.
Value = tuple[str, int]


def find_left_out(items: list[pytest.Item]) -> set[pytest.Item]:
    """The cases of marked tests that do not run."""
    tests = defaultdict(list)
    left_out = {item for item in items if item.get_closest_marker("sweep")}
    for item in items:
        mark = item.get_closest_marker("sampled")
        if mark is None:
            continue
        if all(item.callspec.params[name] == value for name, value in mark.kwargs.items()):
            tests[item.path, item.originalname].append(item)
        else:
            left_out.add(item)
    for cases in tests.values():
        values = [[(name, id(value)) for name, value in case.callspec.params.items()] for case in cases]
        chosen = choose_cases(values)
        left_out |= {case for index, case in enumerate(cases) if index not in chosen}
    return left_out


def choose_cases(cases: list[list[Value]]) -> set[int]:
    """The indices of few cases among which each value of each parameter occurs, all about equally often."""
    having = defaultdict(list)
    for index, case in enumerate(cases):
        for value in case:
            having[value].append(index)
    uses = Counter()
    chosen = set()
    for value in sorted(having, key=lambda value: len(having[value])):
        if not uses[value]:
            index = min(having[value], key=lambda index: sum(uses[other] for other in cases[index]))
            chosen.add(index)
            uses.update(cases[index])
    return chosen
