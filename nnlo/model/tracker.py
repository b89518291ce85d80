"""Metrics that a model keeps itself, and updates in its step."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from typing import Any, Self


class MetricTracker(ABC):
    """Reads such metrics.

    In training, each batch gives a state: numbers that add up over batches and workers, and travel as the last of an
    update's sums. A validation updates the model's objects batch by batch, so it runs on one rank and alone.

    Attributes:
        size: The length of a state.
        names: The metrics that a state tells.
        validation_names: Those that a validation measures.
        modes: For each of them, whether "min" or "max" is better; None if that is not known.
        aliases: The names that only repeat a metric under nnlo's name for it, and so are not displayed.
    """

    size = 0
    names: tuple[str, ...] = ()
    validation_names: tuple[str, ...] = ()
    modes: Mapping[str, str | None] = {}
    aliases: tuple[str, ...] = ()

    def __deepcopy__(self, memo: dict[int, Any]) -> Self:
        return self

    @abstractmethod
    def compute(self, state: Sequence[float]) -> dict[str, float]:
        """The metrics of the training batches whose states add up to `state`."""

    @abstractmethod
    def reset(self) -> None:
        """Begin a validation."""

    @abstractmethod
    def compute_validation(self) -> dict[str, float]:
        """The metrics of the batches that were validated since `reset`."""
