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
    return [
        (" ".join([name, *(f"{key}={short(value)}" for key, value in left[place].items())]), run)
        for place, run in enumerate(runs)
        if left[place] == combinations[place] or not is_covered(place, left)
    ]


def is_covered(place: int, runs: Sequence[Options]) -> bool:
    """Whether an earlier run has the same options as that at `place`, or any run has more besides them."""
    own = runs[place].items()
    return any(own <= one.items() and (number < place or len(one) > len(own)) for number, one in enumerate(runs))


def short(value: Any) -> str:
    """A value as it appears in the name of a run, without spaces."""
    if isinstance(value, Mapping):
        return ",".join(f"{key}={short(one)}" for key, one in value.items()) or "none"
    if isinstance(value, (list, tuple)):
        return f"[{','.join(map(short, value))}]"
    return f"{value:g}" if isinstance(value, float) else str(value)
