"""The options that a result records: which of them were swept, and how runs are chosen by them."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any

from nnlo.errors import OptionsError
from nnlo.experiments.delays import parse_delay
from nnlo.experiments.results import RunResult
from nnlo.experiments.runs import format_value

#: An option in the name of a run.
OPTION = re.compile(r" (\w+)=(\S+)")
_CONDITION = re.compile(r"(\w+)=(.+)")


def format_options(options: Mapping[str, Any]) -> dict[str, str]:
    """A run's recorded options, written like those in the names of runs."""
    delay = {"delays": parse_delay(options["delays"])} if "delays" in options else {}
    return {key: format_value(value) for key, value in {**options, **delay}.items()}


def swept_options(results: Sequence[RunResult]) -> list[str]:
    """The options that a list has put into the name of any run."""
    swept = (key for result in results for key, _ in OPTION.findall(result.name) if key in result.options)
    return list(dict.fromkeys(swept))


def option_cell(result: RunResult, key: str) -> Any:
    """The value of an option for a table: a number with all its digits, a text, or None if it was not given."""
    value = result.options.get(key)
    return value if value is None or isinstance(value, (int, float)) else format_options({key: value})[key]


def choose_runs(results: Sequence[RunResult], only: Sequence[str]) -> list[bool]:
    """For each run, whether `--only` chooses it.

    Args:
        results: All runs.
        only: Starts of names, and conditions such as "workers=8". A run must have one of the starts, if there are any,
            and one of the values of each option.

    Raises:
        OptionsError: If no run is chosen.
    """
    options = [_known_options(result) for result in results]
    starts: list[str] = []
    conditions: dict[str, list[str]] = {}
    last_values: list[str] = []
    for word in only:
        match = _CONDITION.fullmatch(word)
        if match is None or any(result.name.startswith(word) for result in results):
            starts.append(word)
        elif any(match[1] in known for known in options):
            last_values = conditions.setdefault(match[1], [])
            last_values.append(match[2])
        elif last_values and "=" in last_values[-1]:  # the list was split within a value such as "a:mean=1,std=2"
            last_values[-1] += f",{word}"
        else:
            names = ", ".join(sorted({key for known in options for key in known}))
            raise OptionsError(f"--only {word}: no run has such a name or option: the options are {names}")
    chosen = [
        result.name.startswith(tuple(starts) or "") and _meets(known, conditions)
        for result, known in zip(results, options, strict=True)
    ]
    if not any(chosen):
        raise OptionsError(f"--only {','.join(only)}: {_describe_miss(options, conditions)}")
    return chosen


def _known_options(result: RunResult) -> dict[str, str]:
    known = {**dict(OPTION.findall(result.name)), **format_options(result.options), "workers": str(result.workers)}
    return {key: value for key, value in known.items() if key != "name"}


def _meets(known: Mapping[str, str], conditions: Mapping[str, Sequence[str]]) -> bool:
    return all(key in known and _plain(known[key]) in map(_plain, values) for key, values in conditions.items())


def _plain(value: str) -> float | str:
    """The value in a form in which 1e-3 equals 0.001, and true equals True."""
    try:
        return float(value)
    except ValueError:
        return value.casefold()


def _describe_miss(options: Sequence[Mapping[str, str]], conditions: Mapping[str, Sequence[str]]) -> str:
    if not conditions:
        return "no run has such a name"
    values = {key: dict.fromkeys(known[key] for known in options if key in known) for key in conditions}
    found = "; ".join(f"{key} is {' or '.join(known)}" for key, known in values.items())
    return f"no run matches: among the runs, {found}"
