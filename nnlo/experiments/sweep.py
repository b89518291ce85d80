"""Grid expansion: an entry with lists of values stands for one run per combination of their items."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Mapping, Sequence
from typing import Any

Options = dict[str, Any]


def grid(
    name: str, options: Mapping[str, Any], fitted: Callable[[Options], Options] = dict
) -> list[tuple[str, Options]]:
    """The (name, options) of each run.

    fitted: leaves out what has no effect in a run. If others of the grid have all that is left, it is no run.
    """
    lists = [key for key, value in options.items() if isinstance(value, list)]
    combinations = [dict(zip(lists, one, strict=True)) for one in itertools.product(*(options[key] for key in lists))]
    runs = [fitted({**options, **picked}) for picked in combinations]
    left = [{key: run[key] for key in lists if key in run} for run in runs]
    covered = _find_covered(left)
    return [
        (" ".join([name, *(f"{key}={short(value)}" for key, value in left[place].items())]), run)
        for place, run in enumerate(runs)
        if left[place] == combinations[place] or place not in covered
    ]


def _find_covered(runs: Sequence[Options]) -> set[int]:
    """The places of the runs whose options an earlier run has too, or any run that has more besides them."""
    covered = set()
    for keys in {tuple(run) for run in runs}:
        seen = {repr([run[key] for key in keys]) for run in runs if run.keys() > set(keys)}
        for place, run in enumerate(runs):
            if tuple(run) == keys:
                values = repr(list(run.values()))
                if values in seen:
                    covered.add(place)
                seen.add(values)
    return covered


def short(value: Any) -> str:
    """A value as it appears in the name of a run, without spaces."""
    if isinstance(value, Mapping):
        return ",".join(f"{key}={short(one)}" for key, one in value.items()) or "none"
    if isinstance(value, (list, tuple)):
        return f"[{','.join(map(short, value))}]"
    return f"{value:g}" if isinstance(value, float) else str(value)
