"""Compares runs by the options in their results: finds the swept options, chooses runs, and averages over seeds."""

from __future__ import annotations

import math
import re
import statistics
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from nnlo.errors import OptionsError
from nnlo.experiments.delays import parse_delay
from nnlo.experiments.results import RunResult
from nnlo.experiments.runs import format_value
from nnlo.logs import LOG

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


def unswept_name(options: Mapping[str, Any]) -> str:
    """A run's name without what lists have added to it, which are the words that repeat its recorded options."""
    words = {f" {key}={value}" for key, value in format_options(options).items()}
    return OPTION.sub(lambda match: "" if match[0] in words else match[0], options.get("name", ""))


def option_cell(result: RunResult, key: str) -> Any:
    """The value of an option for a table: a number with all its digits, a text, or None if it was not given."""
    value = result.options.get(key)
    return value if value is None or isinstance(value, (int, float)) else format_options({key: value})[key]


def choose_runs(results: Sequence[RunResult], only: Sequence[str]) -> list[bool]:
    """For each run, whether `--only` chooses it. Raises OptionsError if none is chosen.

    `only` has starts of names, if any of its words is one. Otherwise it has conditions such as "workers=8": a run must
    have one of the values of each option. The condition "name=sgd" stands for a start of the name.
    """
    options = [_known_options(result) for result in results]
    keys = {"name", *(key for known in options for key in known)}
    by_name = [result.name.startswith(tuple(only) or "") for result in results]
    if any(by_name):
        for word in only:
            match = _CONDITION.fullmatch(word)
            is_in_name = any(f",{word}" in f",{result.name}" for result in results)  # a name may have commas
            if match and match[1] in keys and not is_in_name:
                LOG.warning("--only %s has no effect beside a name: write the name as name=NAME", word)
        return by_name
    conditions = _parse_conditions(only, keys)
    starts = tuple(conditions.pop("name", [""]))
    chosen = [
        result.name.startswith(starts) and _meets(known, conditions)
        for result, known in zip(results, options, strict=True)
    ]
    if any(chosen):
        return chosen
    problem = "no run has such a name"
    if conditions:
        values = {key: dict.fromkeys(known[key] for known in options if key in known) for key in conditions}
        found = "; ".join(f"{key} is {' or '.join(known)}" for key, known in values.items())
        problem = f"no run matches: among the runs, {found}"
    raise OptionsError(f"--only {','.join(only)}: {problem}")


def _parse_conditions(only: Sequence[str], keys: Collection[str]) -> dict[str, list[str]]:
    """The values that the words allow for each option. Raises OptionsError."""
    conditions: dict[str, list[str]] = {}
    last_values: list[str] = []
    for word in only:
        match = _CONDITION.fullmatch(word)
        if match is None:
            raise OptionsError(f"--only {','.join(only)}: no run has such a name")
        if match[1] in keys:
            last_values = conditions.setdefault(match[1], [])
            last_values.append(match[2])
        elif last_values and "=" in last_values[-1]:  # the list was split within a value such as "a:mean=1,std=2"
            last_values[-1] += f",{word}"
        else:
            names = ", ".join(sorted(keys))
            raise OptionsError(f"--only {word}: no run has such a name or option: the options are {names}")
    return conditions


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


class Spread(NamedTuple):
    """The mean of a figure over seeds, and its sample standard deviation. Each is NaN if it is unknown."""

    mean: float
    std: float

    @classmethod
    def of(cls, values: Iterable[float | None]) -> Spread:
        """Average the values. If any is missing, so is the mean: it would be of fewer seeds than the table says."""
        numbers = [math.nan if value is None else value for value in values]
        if not numbers or not all(map(math.isfinite, numbers)):
            return cls(math.nan, math.nan)
        return cls(statistics.mean(numbers), statistics.stdev(numbers) if len(numbers) > 1 else math.nan)


@dataclass(frozen=True)
class Setting:
    """Runs that differ only in their seed. `name` is their common name, without the seed."""

    name: str
    runs: Sequence[RunResult]

    @property
    def complete(self) -> list[RunResult]:
        """The runs that means are taken over."""
        return [run for run in self.runs if run.is_complete]

    def count(self, outcome: str) -> int:
        """The number of runs that have "diverged" or "failed"."""
        return sum(run.outcome.partition(":")[0] == outcome for run in self.runs)

    def describe_losses(self) -> str:
        """The seeds that the means lack, such as "1 of 3 diverged"; empty if there are none."""
        counts = Counter(run.outcome.partition(":")[0] for run in self.runs if not run.is_complete)
        if len(self.runs) == 1:
            return "".join(counts)
        return ", ".join(f"{count} of {len(self.runs)} {outcome}" for outcome, count in counts.items())


def group_seeds(results: Sequence[RunResult]) -> list[Setting]:
    """The settings of the runs, in the order of their first runs."""
    by_name: dict[str, list[RunResult]] = {}
    for result in results:
        by_name.setdefault(_name_without_seed(result), []).append(result)
    settings = []
    for name, runs in by_name.items():
        if all(_other_options(run) == _other_options(runs[0]) for run in runs):
            settings.append(Setting(name, runs))
        else:  # entries of the file whose names only look alike
            settings += [Setting(run.name, [run]) for run in runs]
    return settings


def _name_without_seed(result: RunResult) -> str:
    seed = f" seed={result.options.get('seed')}"
    return OPTION.sub(lambda match: "" if match[0] == seed else match[0], result.name)


def _other_options(result: RunResult) -> dict[str, object]:
    return {key: value for key, value in result.options.items() if key not in ("name", "seed")}
