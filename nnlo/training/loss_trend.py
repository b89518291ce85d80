"""Tells from the losses of a run's steps whether it learns."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Sequence
from itertools import islice
from statistics import fmean

import numpy as np

#: The numbers of steps that stand for the start of a run, for its lowest loss, and at most for its present.
_EARLY_STEPS = 5
_BLOCK_STEPS = 10
_RECENT_STEPS = 100
#: A loss has fallen if it is below this share of its start, and has fallen far if it is below the second share.
_FALLEN = 0.95
_FALLEN_FAR = 0.6
#: A loss that had fallen far is back if it is above this share of its start.
_BACK = 0.8
#: A loss is still falling if that of an epoch is below this share of all before it.
_FALLING = 0.999
#: A loss has exploded if it is so many times its start.
_EXPLODED = 3.0
#: The relative distance within which a loss is that of guessing.
_NEAR_CHANCE = 0.02


class LossTrend:
    """The losses of a run's first and latest steps, and the lowest mean of a block of steps between them."""

    def __init__(self) -> None:
        self.steps = 0
        self._early: list[float] = []
        self._recent: deque[float] = deque(maxlen=_RECENT_STEPS)
        self._lowest = math.inf

    def add(self, loss: float) -> None:
        """Note the loss of a step, unless it is not finite."""
        if not math.isfinite(loss):
            return
        self.steps += 1
        self._recent.append(loss)
        if self.steps <= _EARLY_STEPS:
            self._early.append(loss)
        if self.steps % _BLOCK_STEPS == 0:
            self._lowest = min(self._lowest, fmean(islice(reversed(self._recent), _BLOCK_STEPS)))

    def describe_failure(self, epochs: Sequence[float], classes: int, is_pretrained: bool) -> str | None:
        """The course of the loss in words, if it has not fallen or is back at its start; else None.

        The loss of a pretrained model need not fall, and nnlo may not know that a model is one. So a level loss counts
        only if it is that of guessing, or else if the noise of single steps cannot hide a fall.

        Args:
            epochs: The mean loss of each epoch so far.
            classes: Their number, if the loss is that of a classifier; else 0.
            is_pretrained: Whether the model is known to have been trained before.
        """
        if self.steps < _EARLY_STEPS or min(*self._early, self._lowest) <= 0:  # shares of such a loss mean nothing
            return None
        first = self._early[0]
        recent = list(self._recent)[-math.ceil(self.steps / 3) :]
        now = fmean(recent)
        noise = float(np.std(recent))
        chance = math.log(classes or 1)
        if now < (1 - _NEAR_CHANCE) * chance:
            return None
        # The recent steps may reach back into earlier epochs, such as those of a spike that has passed.
        if len(recent) >= self.steps / len(epochs):
            if epochs[-1] < _FALLEN * min(first, now):
                return None
            present = f"{epochs[-1]:.3g} in epoch {len(epochs)}"
        else:
            present = f"{now:.3g} in the last {len(recent)} steps of epoch {len(epochs)}"
        is_guessing = now < (1 + _NEAR_CHANCE) * chance
        is_near_start = is_guessing or now + noise > _FALLEN * first
        is_back = is_near_start or now > _BACK * first
        if is_back and self._lowest < _FALLEN_FAR * min(*self._early, float(np.quantile(recent, 0.25))):
            return f"began at {first:.3g}, fell to {self._lowest:.3g}, and is back at {present}"

        highest_start = min(first + 2 * noise, _EXPLODED * max(self._early))
        if len(epochs) > 1:
            is_falling = epochs[-1] < _FALLING * min(epochs[:-1])
        else:
            is_falling = now + 2 * noise / math.sqrt(len(recent)) < epochs[0]
        if is_falling and max(epochs) <= highest_start:
            return None
        is_frozen = len(epochs) > 1 and math.isclose(min(epochs), max(epochs), rel_tol=1e-6)
        if classes or max(epochs) > _EXPLODED * max(highest_start, now):
            has_failed = is_near_start
        elif is_pretrained:
            has_failed = now > _EXPLODED * max(self._early)
        else:
            has_failed = now > _FALLEN * highest_start
        if not (has_failed or is_frozen):
            return None
        return f"began at {first:.3g} and is {present}" + (", as for guessing" if is_guessing else "")
