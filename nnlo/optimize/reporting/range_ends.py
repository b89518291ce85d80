"""Tells the user if the best trial lies at the end of a range, since a better value may lie beyond it."""

from __future__ import annotations

from collections.abc import Iterator

from nnlo.optimize.dimensions import Integer, NumericRange, position_of
from nnlo.optimize.reporting.progress import format_value
from nnlo.optimize.search import Search
from nnlo.optimize.trial import Status

#: The share of a range that counts as its end. Most searchers never draw the very last value.
MARGIN = 0.01

#: Among so few values of a parameter, the best one is often at an end by chance.
FEW_VALUES = 4


def describe_range_ends(search: Search) -> Iterator[str]:
    """A line for each range that is worth widening.

    There is none if the search has met its target, or has several objectives, whose front usually spans a whole range.
    """
    best = search.best
    if best is None or best.status is not Status.DONE or search.halts or search.figure.others:
        return
    trials = search.trials.values()
    winners = [trial for trial in trials if trial.status is Status.DONE and trial.figure == best.figure]
    for name, value in best.parameters.items():
        dimension = search.searcher.space.by_name[name]
        if not isinstance(dimension, NumericRange) or name == "seed":  # the order of seeds means nothing
            continue
        tried = {trial.parameters[name] for trial in trials if name in trial.parameters}
        end = _find_open_end(dimension, value)
        if end is None or len(tried) <= FEW_VALUES:
            continue
        # If another value is just as good, the end is not what makes the trial win.
        if all(_find_open_end(dimension, trial.parameters.get(name, value)) == end for trial in winners):
            yield (
                f"the best {name}, {format_value(value)}, lies at the {end} end of its range, "
                f"{format_value(dimension.low)} to {format_value(dimension.high)}: "
                "a new search with a wider range may find a better one"
            )


def _find_open_end(dimension: NumericRange, value: float) -> str | None:
    """The end at which the value lies, "lower" or "upper"; None if it is inside, or at a natural limit.

    Natural limits are 0, a count of 1, and the 1 that ends the linear range of a fraction.
    """
    position = position_of(value, dimension.low, dimension.high, dimension.log)
    if position <= MARGIN:
        is_natural = dimension.low == 0 or (dimension.low == 1 and isinstance(dimension, Integer))
        return None if is_natural else "lower"
    if position >= 1 - MARGIN:
        is_natural = dimension.high == 0 or (dimension.high == 1 and dimension.low >= 0 and not dimension.log)
        return None if is_natural else "upper"
    return None
