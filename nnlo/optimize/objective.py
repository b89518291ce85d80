"""The objectives of a search: the metrics that it optimises, and whether each is to be minimised or maximised.

    from nnlo.optimize.objective import FigureOfMerit
    FigureOfMerit.of("val_loss,min")
    FigureOfMerit.of("val_acc")
    choose_objectives({"objectives": ["val_acc", "parameters"]}, DEFAULT_OBJECTIVE, FigureOfMerit.of)

Without min or max, the known direction of the metric applies: accuracies are maximised.

All values of a trial come from one epoch. `seconds` is considered last in choosing the best epoch, since it would
always pick the first.

The column `seconds` in the tables of results normally has the whole time that blocks spent on a trial. If `seconds` is
one of several objectives, the column has the objective instead.

A trial that was pruned or paused would look fast. So if `seconds` is one of the objectives, the search method gets its
time scaled up to all epochs: 10 s for 2 of 8 epochs count as 40 s. In a search of a function, that scaling happens only
if you pass `epochs=`.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from nnlo.errors import OptionsError
from nnlo.training.metric_monitor import (
    canonical_metric_name,
    check_mode,
    declared_mode,
    find_metric_name,
    infer_mode,
    resolve_metric_name,
)
from nnlo.training.recorder import RESTORED_EPOCH, split_metrics

FLAG = "--figure-of-merit"
OBJECTIVES_FLAG = "--objectives"
DEFAULT_OBJECTIVE = "val_loss,min"
#: The name of a function's result, unless the user gives it one.
UNNAMED = "value"
#: The epoch with which a trial counts.
BEST = "best"
LAST = "last"
#: Objectives that a search measures itself, and minimises by default: the model's size, and the time of the training.
PARAMETERS = "parameters"
SECONDS = "seconds"
RESOURCES = (PARAMETERS, SECONDS)

#: A value or a cost for each objective.
Values = tuple[float, ...]


@dataclass(frozen=True)
class FigureOfMerit:
    """The objective that decides a search's winner: a metric by its `name` in histories, and its `mode`, min or max.

    A *value* is the metric as measured. A *cost* is the value with its sign set so that less is better.

    Attributes:
        rank_by: The epoch with whose values a trial counts, BEST or LAST.
        others: The further objectives of the search.
        flag: The option that has named it, for messages.
        is_of_model: Whether a function of the user's computes it from the model, as for FLOPs.
    """

    name: str
    mode: str
    rank_by: str = LAST
    others: tuple[FigureOfMerit, ...] = ()
    flag: str = field(default=FLAG, compare=False)
    is_of_model: bool = field(default=False, compare=False)

    @classmethod
    def of(
        cls,
        text: str = DEFAULT_OBJECTIVE,
        measured: Collection[str] = (),
        flag: str = FLAG,
        model_costs: Collection[str] = (),
    ) -> FigureOfMerit:
        """Parse "metric,min", "metric,max", or "metric" if its name or one of the `measured` tells the direction.

        The names in `model_costs` are minimised by default. Raises OptionsError.
        """
        parts = [part.strip() for part in text.split(",")]
        if len(parts) > 2 or not all(parts):
            raise OptionsError(f"{flag} {text!r}: expected metric,min or metric,max, such as '{DEFAULT_OBJECTIVE}'")
        if parts[0] in model_costs:
            return cls(parts[0], parts[1] if len(parts) == 2 else "min", flag=flag, is_of_model=True)
        name = canonical_metric_name(parts[0])
        if len(parts) == 2:
            mode = parts[1]
        elif name in RESOURCES and name not in measured:
            mode = "min"
        else:
            mode = infer_mode(name, flag, measured)
        figure = cls(name, mode, flag=flag)
        figure._check_direction(declared_mode(name, measured))
        return figure

    def __post_init__(self) -> None:
        """Raises OptionsError for an unknown direction, or an objective that comes twice."""
        check_mode(self.mode, self.flag)
        if twice := [name for name in self.names if self.names.count(name) > 1]:
            raise OptionsError(f"{self.flag} has {twice[0]} twice: drop one")

    def _check_direction(self, expected: str | None) -> None:
        if expected not in (None, self.mode):
            corrected = f"{self.name},{expected}"
            raise OptionsError(f"{self.flag} {self}: {self.mode} looks for the worst {self.name}: write '{corrected}'")

    def __str__(self) -> str:
        return f"{self.name},{self.mode}"

    @property
    def all(self) -> tuple[FigureOfMerit, ...]:
        """This objective and the others."""
        return (self, *self.others)

    @property
    def names(self) -> list[str]:
        """The names of all objectives."""
        return [one.name for one in self.all]

    @property
    def needs_validation(self) -> bool:
        """Whether a validation measures any of the objectives."""
        return any(name.startswith("val_") for name in self.names)

    def lacks_validation(self, metrics: Mapping[str, Any]) -> bool:
        """Whether these are the metrics of an epoch that cannot be ranked, since it was not validated."""
        return self.needs_validation and "loss" in metrics and not any(name.startswith("val_") for name in metrics)

    def check(self, measured: Collection[str]) -> None:
        """Raises OptionsError if an objective is not among the metrics of a run, or has the wrong direction."""
        for one in self.all:
            if not (one.is_of_model or one.name in RESOURCES):
                one._check_direction(declared_mode(resolve_metric_name(one.name, measured, one.flag), measured))

    def metrics_of(self, entry: Mapping[str, Any], parameters: float) -> dict[str, float]:
        """The losses and metrics in an epoch's history entry, and the RESOURCES that are objectives."""
        train_metrics, val_metrics = split_metrics(entry)
        known = {PARAMETERS: parameters, **entry}
        return train_metrics | val_metrics | {name: float(known[name]) for name in RESOURCES if name in self.names}

    def value_of(self, entry: Mapping[str, Any]) -> float:
        """The metric's value in the history entry of an epoch; NaN if it is missing."""
        value = entry.get(find_metric_name(self.name, entry) or self.name)
        return math.nan if value is None else float(value)

    def values_of(self, metrics: Mapping[str, Any]) -> Values:
        """The `value_of` each objective."""
        return tuple(one.value_of(metrics) for one in self.all)

    def name_values(self, values: Values) -> dict[str, float]:
        """The values by the names of their objectives; empty for a trial without values."""
        return dict(zip(self.names, values, strict=False))

    def costs(self, values: Values) -> Values:
        """The cost in each objective. All are NaN if there are no values, or if any is not finite."""
        if not (values and all(map(math.isfinite, values))):
            return (math.nan,) * len(self.all)
        return tuple(one.cost(value) for one, value in zip(self.all, values, strict=True))

    def cost(self, value: float) -> float:
        """`value` with its sign set so that less is better; NaN if it is not finite."""
        if not math.isfinite(value):
            return math.nan
        return value if self.mode == "min" else -value

    def better(self, value: float, other: float) -> bool:
        """Whether `value` is better than `other`; a value that is not finite is worse than all that are."""
        cost = self.cost(value)
        other_cost = self.cost(other)
        return cost < other_cost or (math.isnan(other_cost) and not math.isnan(cost))

    def replaces(self, values: Values, earlier: Values) -> bool:
        """Whether a trial counts with an epoch's `values` from now on, instead of the `earlier` ones."""
        return self.rank_by == LAST or self._epoch_key(values) < self._epoch_key(earlier)

    def _epoch_key(self, values: Values) -> list[float]:
        """The costs in the order in which they decide the best epoch. Time, which favours the first, comes last."""
        named = sorted(zip(self.names, self.costs(values), strict=True), key=lambda item: item[0] == SECONDS)
        return [math.inf if math.isnan(cost) else cost for _, cost in named]

    def ranked_values(self, epochs: Sequence[Values]) -> Values:
        """The values with which a trial counts, among those of its epochs; NaN if there are none."""
        if not epochs:
            return (math.nan,) * len(self.all)
        return epochs[-1] if self.rank_by == LAST else min(epochs, key=self._epoch_key)

    def ranked_metrics(self, epochs: Iterable[Mapping[str, float]]) -> dict[str, float]:
        """The metrics of the epoch that counts, among those of a trial's epochs."""
        ranked: Mapping[str, float] = {}
        for metrics in epochs:
            if self.replaces(self.values_of(metrics), self.values_of(ranked)):
                ranked = metrics
        return dict(ranked)

    def find_restored(self, entries: Sequence[Mapping[str, Any]]) -> int | None:
        """Among the history's entries of epochs, the position of the one that a callback has restored, if that counts.

        It takes the place of the last epoch, since the training has ended with its weights.
        """
        if self.rank_by == BEST or not entries or RESTORED_EPOCH not in entries[-1]:
            return None
        return [entry["epoch"] for entry in entries].index(entries[-1][RESTORED_EPOCH])

    def reaches(self, value: float, target: float) -> bool:
        """Whether `value` is as good as `target`, or better."""
        return self.cost(value) <= self.cost(target)


def choose_objectives(options: Mapping[str, Any], default: str, parse: Callable[..., FigureOfMerit]) -> FigureOfMerit:
    """The objectives that the options name, else `default`; `parse(text, flag=...)` reads one. Raises OptionsError."""
    if not options.get("objectives"):
        return parse(options.get("figure_of_merit", default), flag=FLAG)
    if "figure_of_merit" in options:
        raise OptionsError(f"{OBJECTIVES_FLAG} takes the place of {FLAG}: drop one")
    first, *others = (parse(text, flag=OBJECTIVES_FLAG) for text in attach_modes(options["objectives"]))
    return replace(first, others=tuple(others))


def attach_modes(words: Iterable[str]) -> list[str]:
    """One text for each objective, from a list that may have been split at every comma, as YAML's `[a,max, b]` is."""
    texts: list[str] = []
    for word in words:
        if texts and word in ("min", "max"):
            texts[-1] += f",{word}"
        else:
            texts.append(word)
    return texts
