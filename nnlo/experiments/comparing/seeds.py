"""Groups the runs that differ only in their seed, and averages their figures."""

from __future__ import annotations

import math
import statistics
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from nnlo.experiments.comparing.run_options import OPTION
from nnlo.experiments.results import RunResult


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
    """Runs that differ only in their seed. `name` is theirs without the seed."""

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
