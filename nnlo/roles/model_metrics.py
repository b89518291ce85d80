"""Metrics of torchmetrics within the user's model. Each rank has its own state of them, which is never sent."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterator
from contextlib import contextmanager
from typing import Any

from torch import Tensor, nn

from nnlo.logs import LOG
from nnlo.model.inspect.uses import record_assignments
from nnlo.model.inspect.walker import is_metric

#: What `update`, `compute` and `reset` assign besides a metric's declared states.
_BOOKKEEPING = ("_update_count", "_computed", "_forward_cache", "_cache", "_is_synced")


def list_state_names(metric: Any) -> set[str]:
    """The attributes in which a metric keeps what it has seen."""
    attributes = vars(metric)
    names = {*_BOOKKEEPING, *attributes.get("_defaults", ())}
    if type(metric).__module__.startswith("torchmetrics.wrappers."):  # MinMaxMetric does not declare its extremes
        names.update(name for name, value in attributes.items() if isinstance(value, Tensor))
    return names


def count_updates(metric: Any) -> int:
    """The number of updates since the last reset."""
    return int(vars(metric).get("_update_count", 0))


def was_changed(metric: Any, assigned: Container[tuple[int, str]]) -> bool:
    """Whether a metric was updated or reset, given the result of `record_assignments`."""
    return (id(metric), "_update_count") in assigned


class PartialMetrics:
    """Warns once of each metric that a callback computes or resets, if the metric lacks the rows of other ranks.

    Args:
        model: Rank 0's model.
        is_trained: Whether a worker trains that very object.
        workers: The number of ranks that train.
        position: Gives a number that changes with each step.

    Attributes:
        has_ended_epoch: Whether an epoch has ended, with its validation. The owner sets it.
    """

    def __init__(self, model: nn.Module, is_trained: bool, workers: int, position: Callable[[], int]) -> None:
        modules = () if is_trained and workers == 1 else model.named_modules()
        # A wrapper has no states, and counts no updates. The metrics within it do.
        self._metrics = {name: one for name, one in modules if is_metric(one) and vars(one).get("_defaults")}
        self._is_trained = is_trained
        self._position = position
        self._last_position: int | None = None
        self._last_updates: dict[str, int] = {}
        self._fed: set[str] = set()  # the metrics that have ever had rows on this rank
        self._partial: set[str] = set()  # those that have had rows of training steps
        self.has_ended_epoch = False

    @contextmanager
    def watch(self) -> Iterator[None]:
        """A context around hooks. It must also be entered between training steps and a validation."""
        if not self._metrics:
            yield
            return
        updated = {name for name, one in self._metrics.items() if count_updates(one) > self._last_updates.get(name, 0)}
        self._fed |= updated
        if self._is_trained and self._last_position not in (None, self._position()):
            self._partial |= updated
        with record_assignments(_is_use) as assigned:
            yield
        for name, metric in list(self._metrics.items()):
            if was_changed(metric, assigned):  # the hook has given it rows
                self._fed.add(name)
            is_empty = not self._is_trained and self.has_ended_epoch and name not in self._fed
            if (id(metric), "_computed") in assigned and (is_empty or name in self._partial):
                del self._metrics[name]
                LOG.warning(
                    "a callback uses the model's metric '%s', which has seen %s: to score the training rows of all "
                    "ranks, return the value from the step, or give a function in metrics=",
                    name,
                    "no rows, since rank 0 does not train" if is_empty else "only rank 0's training rows",
                )
        self._last_position = self._position()
        self._last_updates = {name: count_updates(metric) for name, metric in self._metrics.items()}


def _is_use(name: str, value: Any) -> bool:
    """Whether to record an assignment. That of a count of 0 is left out, to tell an update from a reset."""
    return name != "_update_count" or bool(value)
