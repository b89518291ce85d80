"""Divides runs into groups for the panels of a plot: small enough to tell their lines apart, and alike in some options.

The name of a run that a list of values expands to contains its values: "async momentum=0.9 data_split=label".
Others may have a fixed value of the same option.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from types import MappingProxyType

OPTION = re.compile(r" (\w+)=(\S+)")

#: How many lines can be told apart in one panel.
MOST = 6


@dataclass(frozen=True)
class Group:
    """Runs for one panel. `title`: the options that they share, perhaps none; `members`: {name without these: name}."""

    title: str
    members: Mapping[str, str]


def grouped(
    names: Sequence[str], most: int = MOST, fixed: Mapping[str, Mapping[str, str]] = MappingProxyType({})
) -> list[Group]:
    """Divide runs, given by name, into groups of at most `most`. fixed: by name, options that are not part of it.

    Runs are grouped by as few options as possible, and groups that are still too large are split in their order. A run
    that lacks one of these options, such as a baseline, is in every group that its other options match.
    """
    options = {name: dict(OPTION.findall(name)) for name in names}
    varied = {option for known in options.values() for option in known}
    for name, known in options.items():
        options[name] = {key: value for key, value in fixed.get(name, {}).items() if key in varied} | known
    chosen: list[str] = []
    left = list(dict.fromkeys(option for known in options.values() for option in known))
    groups = by_options(options, chosen)
    while left and largest(groups) > most:
        option = min(left, key=fewest(options, chosen))
        left.remove(option)
        finer = by_options(options, [*chosen, option])
        if largest(finer) > 1:  # a panel for each run would compare nothing
            chosen.append(option)
            groups = finer
    return [
        Group(title, _label_runs(part, chosen)) for title, members in groups.items() for part in parts(members, most)
    ]


def fewest(options: Mapping[str, Mapping[str, str]], chosen: Sequence[str]) -> Callable[[str], int]:
    """A sort key for options: the size of the largest group if that option is chosen as well."""
    return lambda option: largest(by_options(options, [*chosen, option]))


def by_options(options: Mapping[str, Mapping[str, str]], chosen: Sequence[str]) -> dict[str, list[str]]:
    """{title: names}: a group for each combination of values that the runs have for the `chosen` options."""
    own = {name: {key: known[key] for key in chosen if key in known} for name, known in options.items()}
    most = max(map(len, own.values()), default=0)
    kinds = [one for one in own.values() if len(one) == most]
    kinds += [one for one in own.values() if not any(one.items() <= kind.items() for kind in kinds)]
    titles = {", ".join(f"{key}={value}" for key, value in kind.items()): kind for kind in kinds}
    return {title: [name for name in own if own[name].items() <= kind.items()] for title, kind in titles.items()}


def largest(groups: Mapping[str, Sequence[str]]) -> int:
    return max(map(len, groups.values()), default=0)


def parts(names: Sequence[str], most: int) -> Iterable[Sequence[str]]:
    """Split `names` into as few parts of at most `most` as possible, of nearly equal size."""
    count = -(-len(names) // most)
    ends = [len(names) * number // count for number in range(count + 1)] if count else []
    return (names[begin:end] for begin, end in itertools.pairwise(ends))


def _label_runs(names: Sequence[str], options: Sequence[str]) -> dict[str, str]:
    """{label: name}: the names without these options, or the whole names if some would be alike then."""
    labels = {without(name, options): name for name in names}
    return labels if len(labels) == len(names) else {name: name for name in names}


def without(name: str, options: Sequence[str]) -> str:
    return OPTION.sub(lambda found: "" if found[1] in options else found[0], name)
