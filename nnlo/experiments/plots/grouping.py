"""Divides runs into groups for the panels of a plot: small enough to tell their lines apart, and alike in some options.

The name of a run of a sweep contains its values: "async momentum=0.9 data_split=label". Other runs may have a fixed
value of the same option.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from types import MappingProxyType

from nnlo.experiments.comparing.run_options import OPTION

#: How many lines can be told apart in one panel.
MAX_LINES = 6


@dataclass(frozen=True)
class RunGroup:
    """Runs for one panel. `title`: the options that they share, perhaps none; `members`: {name without these: name}."""

    title: str
    members: Mapping[str, str]


def group_runs(
    names: Sequence[str], max_size: int = MAX_LINES, fixed: Mapping[str, Mapping[str, str]] = MappingProxyType({})
) -> list[RunGroup]:
    """Divide runs into groups by as few options as possible; groups that are still too large are split in their order.

    A run that lacks one of these options, such as a baseline, is in every group that its other options match.

    Args:
        names: The names of the runs.
        max_size: The largest size of a group.
        fixed: For each run, the options that are not part of its name.
    """
    options = {name: dict(OPTION.findall(name)) for name in names}
    varied = {option for known in options.values() for option in known}
    for name, known in options.items():
        options[name] = {key: value for key, value in fixed.get(name, {}).items() if key in varied} | known
    chosen: list[str] = []
    candidates = list(dict.fromkeys(option for known in options.values() for option in known))
    groups = _group_by_options(options, chosen)
    while candidates and _largest_size(groups) > max_size:
        option = min(candidates, key=lambda candidate: _largest_size(_group_by_options(options, [*chosen, candidate])))
        candidates.remove(option)
        finer = _group_by_options(options, [*chosen, option])
        if _largest_size(finer) > 1:  # a panel for each run would compare nothing
            chosen.append(option)
            groups = finer
    return [
        RunGroup(title, _label_runs(part, chosen))
        for title, members in groups.items()
        for part in _split_evenly(members, max_size)
    ]


def _group_by_options(options: Mapping[str, Mapping[str, str]], chosen: Sequence[str]) -> dict[str, list[str]]:
    """{title: names}: a group for each combination of values that the runs have for the `chosen` options."""
    chosen_values = {name: {key: known[key] for key in chosen if key in known} for name, known in options.items()}
    most_keys = max(map(len, chosen_values.values()), default=0)
    combinations = [values for values in chosen_values.values() if len(values) == most_keys]
    combinations += [
        values
        for values in chosen_values.values()
        if not any(values.items() <= combination.items() for combination in combinations)
    ]
    titles = {
        ", ".join(f"{key}={value}" for key, value in combination.items()): combination for combination in combinations
    }
    return {
        title: [name for name in chosen_values if chosen_values[name].items() <= combination.items()]
        for title, combination in titles.items()
    }


def _largest_size(groups: Mapping[str, Sequence[str]]) -> int:
    return max(map(len, groups.values()), default=0)


def _split_evenly(names: Sequence[str], max_size: int) -> Iterable[Sequence[str]]:
    """Split `names` into as few parts of at most `max_size` as possible, of nearly equal size."""
    count = -(-len(names) // max_size)
    ends = [len(names) * number // count for number in range(count + 1)] if count else []
    return (names[begin:end] for begin, end in itertools.pairwise(ends))


def _label_runs(names: Sequence[str], options: Sequence[str]) -> dict[str, str]:
    """{label: name}: the names without these options, or the whole names if some would be alike then."""
    labels = {OPTION.sub(lambda match: "" if match[1] in options else match[0], name): name for name in names}
    return labels if len(labels) == len(names) else {name: name for name in names}
