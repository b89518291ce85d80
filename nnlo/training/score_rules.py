"""Tells which saved state belongs to which callback, so that a resumed rule never compares two metrics."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

from torch import nn

from nnlo.storage.serialize import Tree
from nnlo.training.callbacks import Callback
from nnlo.training.metric_monitor import MetricMonitor, canonical_metric_name
from nnlo.training.recorder import split_metrics

#: Keras' callbacks are joined into an object of either class, depending on whether one of them sees batches.
KERAS_CALLBACKS = ("KerasCallbacks", "KerasBatchCallbacks")


@dataclass(frozen=True)
class ScoreRule:
    """What a callback or a scheduler compares. Checkpoints store it beside the state.

    Attributes:
        name: The name of the class, or the flag of an option.
        metrics: The one metric whose values it compares; empty if there is none. For a checkpoint that does not store
            the metric, all metrics that have had the saved scores.
        mode: "min" or "max"; None if the direction is not known.
        files: The files that a new best score replaces.
    """

    name: str
    metrics: tuple[str, ...] = ()
    mode: str | None = None
    files: tuple[str, ...] = ()

    @classmethod
    def of(cls, name: str, metric: str, mode: str | None, files: Iterable[Path | str] = ()) -> ScoreRule:
        return cls(name, (canonical_metric_name(metric),), mode, tuple(map(str, files)))

    def save(self) -> Tree:
        """For `read_saved_rules`. The keys are part of the format of checkpoints."""
        return {"metrics": list(self.metrics), "mode": self.mode, "files": list(self.files)}

    def has_same_scores(self, other: ScoreRule) -> bool:
        """Whether both compare the same metric in the same direction, or neither compares any."""
        if not (self.metrics or other.metrics):
            return True
        is_opposed = {self.mode, other.mode} == {"min", "max"}
        return not (is_opposed or set(self.metrics).isdisjoint(other.metrics))

    def describe_scores(self) -> str:
        """The metric and its direction, for a message."""
        direction = {"min": "the lowest ", "max": "the highest "}.get(self.mode or "", "")
        return direction + " or ".join(self.metrics)


class FreshStart(NamedTuple):
    """A `rule` of a resumed run that has no saved state; `earlier` is the saved rule that it replaces, if any."""

    rule: ScoreRule
    earlier: ScoreRule | None


class BestWeights(NamedTuple):
    """The weights with the best validation score so far, which a resumed run validates once more.

    Attributes:
        monitor: The metric of the score.
        score: The score that the checkpoint has for them.
        epoch: When they were validated.
        load: Gives them to a module.
        set_score: Makes another score count.
        may_be_newer: Whether the saved run may have replaced them with better weights after its checkpoint.
    """

    monitor: MetricMonitor
    score: float
    epoch: float
    load: Callable[[nn.Module], None]
    set_score: Callable[[float], None]
    may_be_newer: bool = False


class ScoreKeeper(Callback):
    """A callback that compares each score with earlier ones."""

    #: Set while the hooks get the validation of a last epoch that `validation_freq` would have skipped. It may give the
    #: best weights. It must not count for any patience, since an extended run has to go on like an unbroken one.
    has_extra_validation = False

    def describe_rule(self) -> ScoreRule:
        """What this callback compares; to be called after `check`."""
        return ScoreRule(type(self).__name__)

    def list_fresh_starts(self) -> list[FreshStart]:
        """After a resume, the rules within this callback that have not got a saved state."""
        return []

    def find_best_weights(self) -> BestWeights | None:
        """The weights that this callback keeps for their validation score; None if it has none that nnlo can read."""
        return None

    def list_best_files(self) -> list[Path]:
        """The files that a new best score of a validation would replace."""
        return []

    def forget_validation_scores(self) -> None:
        """Start anew if the scores are those of validations. It is not called if there are `BestWeights`."""


@contextmanager
def mark_extra_validation(callbacks: Sequence[Callback], is_extra: bool) -> Iterator[None]:
    """A context in which each `ScoreKeeper` knows whether its hooks get an extra validation."""
    keepers = [callback for callback in callbacks if is_extra and isinstance(callback, ScoreKeeper)]
    for keeper in keepers:
        keeper.has_extra_validation = True
    try:
        yield
    finally:
        for keeper in keepers:
            keeper.has_extra_validation = False


def read_saved_rules(saved: Tree) -> list[ScoreRule]:
    """The rule of each entry in the "callbacks" of a record, or of the state of Keras' callbacks."""
    if "rules" not in saved:
        return [ScoreRule(name) for name, _ in saved["callbacks"]]
    pairs = zip(saved["callbacks"], saved["rules"], strict=True)
    return [ScoreRule(name, tuple(rule["metrics"]), rule["mode"], tuple(rule["files"])) for (name, _), rule in pairs]


def find_shared_names(callbacks: Iterable[object]) -> set[str]:
    """The names that several classes among these callbacks have."""
    classes = {type(callback) for callback in callbacks}
    counts = Counter(kind.__name__ for kind in classes)
    return {name for name, count in counts.items() if count > 1}


def match_rules(
    rules: Sequence[ScoreRule], saved: Sequence[ScoreRule], shared_names: Iterable[str] = ()
) -> tuple[dict[int, int], list[FreshStart]]:
    """Pair the rules of a resumed run with the saved rules of the same names, the closest pairs first.

    Args:
        shared_names: The result of `find_shared_names` for the callbacks of `rules`.

    Returns:
        The position of its saved state, by the position of each rule that goes on; and the other rules that compare
        scores.
    """
    # An earlier release's checkpoint may name metrics also for a class that only has a score in its state.
    comparing = {rule.name for rule in rules if rule.metrics}
    saved = [earlier if earlier.name in comparing else ScoreRule(earlier.name) for earlier in saved]
    matches = _pair_namesakes(rules, saved, shared_names)

    def pair(fits: Callable[[ScoreRule, ScoreRule], bool]) -> None:
        for position, rule in enumerate(rules):
            for number, earlier in enumerate(saved):
                is_free = position not in matches and number not in matches.values()
                if is_free and rule.name == earlier.name and fits(rule, earlier):
                    matches[position] = number

    pair(lambda rule, earlier: rule.has_same_scores(earlier) and rule.files == earlier.files)
    pair(lambda rule, earlier: rule.has_same_scores(earlier))
    pair(lambda rule, earlier: not earlier.metrics)  # such a state has no scores, or nothing is known of them
    continued = dict(matches)
    pair(lambda rule, earlier: bool(rule.metrics))

    fresh_starts = []
    for position, rule in enumerate(rules):
        if rule.metrics and position not in continued:
            replaced = saved[matches[position]] if position in matches else None
            fresh_starts.append(FreshStart(rule, replaced))
    return continued, fresh_starts


def _pair_namesakes(rules: Sequence[ScoreRule], saved: Sequence[ScoreRule], names: Iterable[str]) -> dict[int, int]:
    """Pair the callbacks of a name by their order if a user's class is named as one that compares scores.

    That is only for saved rules without a direction: those of an earlier release do not tell the two classes apart.
    """
    comparing = {rule.name for rule in rules if rule.metrics}
    others = {rule.name for rule in rules if not rule.metrics}
    matches: dict[int, int] = {}
    for name in comparing.intersection(others, names):
        positions = [position for position, rule in enumerate(rules) if rule.name == name]
        numbers = [number for number, earlier in enumerate(saved) if earlier.name == name]
        has_direction = any(saved[number].mode for number in numbers)
        has_scores = any(saved[number].metrics for number in numbers)
        if not has_direction and (has_scores or len(positions) == len(numbers)):
            matches.update(zip(positions, numbers, strict=False))
    return matches


def find_scored_metrics(scores: Iterable[object], history: Mapping[str, Any]) -> tuple[str, ...]:
    """The losses and metrics that have had all of these scores in a history; empty if none is a finite number."""
    wanted = {score for score in scores if isinstance(score, float) and math.isfinite(score)}
    if not wanted:
        return ()
    values: dict[str, set[float]] = {}
    for entry in (*history["epochs"], *history["validations"]):
        for metrics in split_metrics(entry):
            for name, value in metrics.items():
                values.setdefault(canonical_metric_name(name), set()).add(value)
    return tuple(name for name, had in values.items() if wanted <= had)
