"""Rules for stopping before the last epoch, and the text that they are written as.

    EarlyStopping.of("val_loss,<,4")      no new lowest val_loss in 4 validations
    EarlyStopping.of("val_loss,~<,4")     the mean of the last 4 is not below that of the 4 before
    TargetMetric.of("val_acc,>,0.97")     the first value above 0.97

Rules are callbacks. With split batches, training waits for each validation, and ends where a rule holds. Otherwise it
goes on during the validation, and ends at the next sync point.
"""

from __future__ import annotations

import math
import operator
from collections.abc import Callable, Collection
from dataclasses import dataclass
from statistics import fmean
from typing import Any, ClassVar

from nnlo.errors import OptionsError
from nnlo.training.callbacks import Logs
from nnlo.training.metric_monitor import canonical_metric_name, declared_mode, resolve_metric_name
from nnlo.training.recorder import repeats_training_scores
from nnlo.training.score_rules import ScoreKeeper, ScoreRule

Compare = Callable[[float, float], bool]
_COMPARISONS: dict[str, Compare] = {"<": operator.lt, ">": operator.gt, "<=": operator.le, ">=": operator.ge}


class StoppingRule(ScoreKeeper):
    """Watches one loss or metric: at each validation if its name begins with val_, otherwise at each epoch's end."""

    flag: ClassVar[str]
    metric: str
    #: Why the rule would have stopped the training, if that was ending for another reason already.
    missed_stop: str | None = None

    @property
    def name(self) -> str:
        """The name of the option that sets this rule."""
        return self.flag.lstrip("-").replace("-", "_")

    def observe_value(self, value: float) -> str | None:
        """Add the next value; returns the reason to stop, or None."""
        raise NotImplementedError

    def reset(self) -> None:
        """Forget all values seen so far."""

    def forget_validation_scores(self) -> None:
        if self.metric.startswith("val_"):
            self.reset()

    def on_train_begin(self, logs: Logs) -> None:
        self.missed_stop = None
        self.reset()

    def check(self, measured: Collection[str]) -> None:
        self.metric = resolve_metric_name(self.metric, measured, self.flag)

    def on_test_end(self, logs: Logs) -> None:
        if self.metric.startswith("val_") and not self.has_extra_validation:
            self._observe(logs[self.metric], logs["epoch"])

    def on_epoch_end(self, epoch: int, logs: Logs) -> None:
        if not self.metric.startswith("val_") and not repeats_training_scores(logs):
            self._observe(logs[self.metric], epoch + 1)

    def _observe(self, value: float, epoch: float) -> None:
        """Add the value measured after `epoch` epochs, which may be a fraction."""
        reason = self.observe_value(value)
        if reason is None:
            return
        reason = f"{self.flag} {self}: {reason}, after epoch {epoch:.4g}"
        if self.manager.stop_training:
            self.missed_stop = reason
        else:
            self.manager.stop(reason)


@dataclass(eq=False)
class EarlyStopping(StoppingRule):
    """Stops when `metric` no longer improves.

    With `comparison` < or >, that is after `patience` values in a row that are not better than the best so far. With ~<
    or ~>, it is when the mean of the last `patience` values is not better than the mean of the `patience` values before
    them. NaN is never better.
    """

    metric: str
    comparison: str
    patience: int
    flag: ClassVar[str] = "--early-stopping"
    __min_delta = 0.0  # mangled, since a subclass may have such a setting of its own

    def __post_init__(self) -> None:
        self.metric = canonical_metric_name(self.metric)
        if self.comparison not in ("<", ">", "~<", "~>"):
            raise OptionsError(f"{self.flag}: comparison {self.comparison!r} is none of <, >, ~<, ~>")
        if isinstance(self.patience, bool) or not isinstance(self.patience, int) or self.patience < 1:
            raise OptionsError(f"{self.flag}: the patience must be a whole number, at least 1, not {self.patience!r}")
        if self.metric.removeprefix("val_") == "loss":  # any other name may belong to a user's metric
            self._check_direction()
        self.reset()

    def set_run_min_delta(self, min_delta: float) -> None:
        """Count a value as better only if it is so by more than the run's `min_delta`."""
        self.__min_delta = min_delta

    def get_run_min_delta(self) -> float:
        return self.__min_delta

    def check(self, measured: Collection[str]) -> None:
        super().check(measured)
        self._check_direction(measured)

    def _check_direction(self, measured: Collection[str] = ()) -> None:
        """Raises OptionsError if the comparison has the wrong direction, such as > for a loss."""
        sign = self.comparison.removeprefix("~")
        expected = {"min": "<", "max": ">", None: sign}[declared_mode(self.metric, measured)]
        if sign != expected:
            size = "smaller" if expected == "<" else "larger"
            corrected = f"{self.metric},{self.comparison.replace(sign, expected)},{self.patience}"
            raise OptionsError(f"{self.flag} {self}: {self.metric} is better when it is {size}: write '{corrected}'")

    def describe_rule(self) -> ScoreRule:
        return ScoreRule.of(type(self).__name__, self.metric, "min" if "<" in self.comparison else "max")

    def reset(self) -> None:
        self._values: list[float] = []
        self._best = math.nan
        self._since_best = 0

    def state_dict(self) -> dict[str, Any]:
        return {"seen": self._values, "best": self._best, "since": self._since_best}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._values = list(state["seen"])
        self._best = state["best"]
        self._since_best = state["since"]

    def __str__(self) -> str:
        return f"{self.metric},{self.comparison},{self.patience}"

    @classmethod
    def of(cls, text: str) -> EarlyStopping:
        """Parse a rule written as "metric,comparison,patience". Raises OptionsError."""
        metric, comparison, patience = _split_rule(text, cls.flag, "metric,comparison,patience", "val_loss,~<,4")
        try:
            return cls(metric, comparison, int(patience))
        except ValueError:
            raise OptionsError(
                f"{cls.flag}: the patience must be a whole number, at least 1, not {patience!r}"
            ) from None

    def observe_value(self, value: float) -> str | None:
        return self._compare_means(value) if self.comparison.startswith("~") else self._compare_with_best(value)

    def __is_better(self, value: float, reference: float) -> bool:
        if "<" in self.comparison:
            return value + self.__min_delta < reference
        return value - self.__min_delta > reference

    def _compare_with_best(self, value: float) -> str | None:
        if self.__is_better(value, self._best) or (math.isnan(self._best) and not math.isnan(value)):
            self._best = value
            self._since_best = 0
            return None
        self._since_best += 1
        if self._since_best < self.patience:
            return None
        margin = f" by more than {self.__min_delta:g}" if self.__min_delta else ""
        return f"nothing better than {self._best:g}{margin} in the last {self.patience}"

    def _compare_means(self, value: float) -> str | None:
        self._values = [*self._values, value][-2 * self.patience :]
        if len(self._values) < 2 * self.patience:
            return None
        before = fmean(self._values[: self.patience])
        now = fmean(self._values[self.patience :])
        return None if self.__is_better(now, before) else f"a mean of {now:g} after one of {before:g}"


@dataclass(eq=False)
class TargetMetric(StoppingRule):
    """Stops as soon as `metric` reaches `target`: `comparison` is <, >, <= or >=."""

    metric: str
    comparison: str
    target: float
    flag: ClassVar[str] = "--target-metric"

    def __post_init__(self) -> None:
        self.metric = canonical_metric_name(self.metric)
        if self.comparison not in _COMPARISONS:
            raise OptionsError(f"{self.flag}: comparison {self.comparison!r} is none of {', '.join(_COMPARISONS)}")
        if not isinstance(self.target, (int, float)) or not math.isfinite(self.target):
            raise OptionsError(f"{self.flag}: the target must be a finite number, not {self.target!r}")

    def __str__(self) -> str:
        return f"{self.metric},{self.comparison},{self.target:g}"

    @classmethod
    def of(cls, text: str) -> TargetMetric:
        """Parse a rule written as "metric,comparison,number". Raises OptionsError."""
        metric, comparison, target = _split_rule(text, cls.flag, "metric,comparison,number", "val_acc,>,0.97")
        try:
            return cls(metric, comparison, float(target))
        except ValueError:
            raise OptionsError(f"{cls.flag}: the target must be a finite number, not {target!r}") from None

    def is_reached(self, value: float) -> bool:
        """Whether a value of the metric meets the target."""
        return bool(_COMPARISONS[self.comparison](value, self.target))

    def observe_value(self, value: float) -> str | None:
        return f"reached {value:g}" if self.is_reached(value) else None


def _split_rule(text: Any, flag: str, form: str, example: str) -> list[str]:
    parts = [part.strip() for part in text.split(",")] if isinstance(text, str) else []
    if len(parts) != 3 or not all(parts):
        raise OptionsError(f"{flag} {text!r}: expected {form}, quoted, such as '{example}'")
    return parts


def make_stopping_rules(early_stopping: Any, target_metric: Any) -> list[StoppingRule]:
    """The rules that are given, each as text, as a rule or as None for no rule. Raises OptionsError."""
    rules: list[StoppingRule] = []
    for rule_class, rule in ((EarlyStopping, early_stopping), (TargetMetric, target_metric)):
        if rule is not None:
            rules.append(rule if isinstance(rule, rule_class) else rule_class.of(rule))
    return rules
