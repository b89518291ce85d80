"""Thins out the product of a test's parameters if it is marked `sampled`, and leaves out tests marked `sweep`.

`--all-cases` turns both off.

A keyword of the mark keeps a single value of that parameter: `sampled(mpi="mpich")`. A number keeps at most so many
cases: `sampled(4)`. That form and `sweep` may also stand on a body.
Every run selects the same cases.
"""

from __future__ import annotations

import hashlib
from collections import Counter, defaultdict

import pytest

from tests.mpi.bodies import Body
from tests.support.tiers import list_params

#: A parameter's name, and the identity of one of its values: many values cannot be hashed.
Value = tuple[str, int | str]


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
    return left_out | _find_beyond_limits([item for item in items if item not in left_out])


def _find_beyond_limits(items: list[pytest.Item]) -> set[pytest.Item]:
    tests = defaultdict(list)
    for item in items:
        body = list_params(item).get("body")
        mark = item.get_closest_marker("sampled")
        if isinstance(body, Body) and body.most_cases is not None:
            tests[item.path, body.name.partition("[")[0], body.most_cases].append(item)
        elif mark and mark.args:
            tests[item.path, item.originalname, mark.args[0]].append(item)
    left_out = set()
    for (_, _, most), cases in tests.items():
        # The first case is the one for the quick tier. With MPI, it would always be MPICH's.
        fixed = 0 if "mpi" in list_params(cases[0]) else 1
        cases[fixed:] = sorted(cases[fixed:], key=_scramble)
        chosen = choose_unlike_cases(list(map(_list_values, cases)), most)
        left_out |= {case for index, case in enumerate(cases) if index not in chosen}
    return left_out


def _scramble(case: pytest.Item) -> bytes:
    """A key to sort by, so that tests with the same parameters keep different cases."""
    return hashlib.sha256(case.name.encode()).digest()


def _list_values(case: pytest.Item) -> list[Value]:
    params = list_params(case)
    if isinstance(params.get("body"), Body):
        params = params | params["body"].arguments
    values = [(name, id(value)) for name, value in params.items()]
    if hasattr(params.get("row"), "mode"):  # of the conformance table
        values.append(("mode", params["row"].mode))
    return values


def choose_unlike_cases(cases: list[list[Value]], most: int) -> set[int]:
    """The indices of at `most` so many cases that share few values, with the first one among them."""
    uses = Counter()
    chosen = set()
    while len(chosen) < min(most, len(cases)):
        others = (index for index in range(len(cases)) if index not in chosen)
        index = min(others, key=lambda index: sum(uses[value] for value in cases[index]))
        chosen.add(index)
        uses.update(cases[index])
    return chosen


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
