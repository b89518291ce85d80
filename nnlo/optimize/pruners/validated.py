"""Pruning with --validation-freq, where only some epochs have a value to compare."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from typing import Any

from nnlo.errors import OptionsError
from nnlo.optimize.pruners.asha import AshaOptions
from nnlo.optimize.pruners.base import Curves, Pruner, TrainingSegment
from nnlo.optimize.pruners.median import MedianOptions


class ValidatedEpochsPruner(Pruner[Any]):
    """Runs a pruner as if trials had only their validated epochs: every `validation_freq`-th, and the last."""

    def __init__(self, pruner: Pruner[Any], validation_freq: int) -> None:
        super().__init__(pruner.epochs, pruner.trials, pruner.settings)
        self._freq = validation_freq
        self._validated = [*range(validation_freq, self.epochs, validation_freq), self.epochs]
        settings = pruner.settings
        if isinstance(settings, AshaOptions | MedianOptions):
            settings = replace(settings, grace=math.ceil(settings.grace / validation_freq))
        try:
            self._pruner = type(pruner)(len(self._validated), self.trials, settings)
        except OptionsError:
            raise OptionsError(
                f"--validation-freq {validation_freq} validates only {len(self._validated)} of {self.epochs} epochs, "
                "which is too few for the --pruner: lower it, or give more --epochs"
            ) from None
        self._pruner.epochs_per_cost = validation_freq

    def rungs_of(self, number: int) -> Sequence[int]:
        return [self._validated[rung - 1] for rung in self._pruner.rungs_of(number)]

    def first_leg(self, number: int, trained: int = 0) -> TrainingSegment:
        return self._to_epochs(self._pruner.first_leg(number, trained // self._freq))

    def stops(self, number: int, curves: Curves) -> str | None:
        if len(curves[number]) % self._freq:
            return None
        return self._pruner.stops(number, self._select_validated(curves))

    def next_leg(self, resting: Mapping[int, int], curves: Curves, ended: Collection[int]) -> TrainingSegment | None:
        validations = {number: epoch // self._freq for number, epoch in resting.items()}
        segment = self._pruner.next_leg(validations, self._select_validated(curves), ended)
        return None if segment is None else self._to_epochs(segment)

    def _to_epochs(self, segment: TrainingSegment) -> TrainingSegment:
        """Return a segment of the inner pruner, which counts validations, with its end in epochs."""
        return replace(segment, until=self._validated[segment.until - 1])

    def _select_validated(self, curves: Curves) -> Curves:
        """Return the curves of all objectives with only the costs of the validated epochs."""
        selected = Curves()
        for number, curve in curves.items():
            selected[number] = [curve[epoch - 1] for epoch in self._validated if epoch <= len(curve)]
        selected.others = [self._select_validated(other) for other in curves.others]
        return selected
