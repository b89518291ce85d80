"""Follows the training loss through a run, to tell at its end whether the loss was still falling.

A line is fitted to the second half of the curve. The loss still falls if all of these hold:

- The line falls by three times its standard error or more, so the noise of the batches does not explain it.
- That fall is at least 5% of the fall since the first updates. A share, unlike a ratio of two losses, also notices a
  run that has hardly left its initial loss.
- The loss has not come as near to 0 as that, where little is left to learn.

Every epoch has the same samples, so the epochs' means are free of most of that noise. A line through them therefore
counts too, and shows a slow fall. It has few points, so it has to fall by ten standard errors.

The share was chosen on MNIST and the digits; benchmarks/studies/model_quality.py checks it.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from statistics import fmean, linear_regression
from typing import Any

_MOST_POINTS = 128
#: Fewer points do not tell a fall from noise.
_LEAST_POINTS = 16
#: The updates that give the initial loss, and the points that give the final one.
_ENDS = 4
#: Equal losses differ by this share through rounding.
_ROUNDING = 1e-5
_LEAST_SHARE = 0.05
_LEAST_STANDARD_ERRORS = 3.0
_LEAST_EPOCHS = 4
_LEAST_STANDARD_ERRORS_OF_EPOCHS = 10.0


@dataclass
class LossTrend:
    """The losses of a run's updates, in constant memory. Checkpoints store the attributes by their names.

    Attributes:
        first: The losses of the first updates.
        points: The mean loss of every `width` updates.
        width: The updates behind a point. It doubles whenever there are too many points.
        open_sum: The sum of the losses since the last point.
        open_count: Their number.
    """

    first: list[float] = field(default_factory=list)
    points: list[float] = field(default_factory=list)
    width: int = 1
    open_sum: float = 0.0
    open_count: int = 0

    def add(self, loss: float) -> None:
        """Add the mean loss of an update. One without a counted label has none, and is left out."""
        if not math.isfinite(loss):
            return
        if len(self.first) < _ENDS:
            self.first.append(loss)
        self.open_sum += loss
        self.open_count += 1
        if self.open_count < self.width:
            return
        self.points.append(self.open_sum / self.width)
        self.open_sum = 0.0
        self.open_count = 0
        if len(self.points) == _MOST_POINTS:
            self.points = [(one + other) / 2 for one, other in zip(self.points[::2], self.points[1::2], strict=True)]
            self.width *= 2

    def is_falling(self, epochs: Sequence[float] = ()) -> bool:
        """Whether the loss clearly falls at the end of the curve; `epochs` are the mean losses of the run's epochs."""
        if len(self.points) < _LEAST_POINTS:
            return False
        last = fmean(self.points[-_ENDS:])
        least_fall = max(_LEAST_SHARE * (fmean(self.first) - last), _ROUNDING * abs(last))
        if abs(last) < least_fall:
            return False
        fall, error = _fit_fall(self.points[len(self.points) // 2 :])
        if fall > max(least_fall, _LEAST_STANDARD_ERRORS * error):
            return True
        if len(epochs) < _LEAST_EPOCHS or not all(map(math.isfinite, epochs)):
            return False
        fall, error = _fit_fall(epochs[-max(_LEAST_EPOCHS, len(epochs) // 2) :])
        return fall > max(least_fall, _LEAST_STANDARD_ERRORS_OF_EPOCHS * error)

    def state_dict(self) -> dict[str, Any]:
        """The keywords that create this curve again."""
        return asdict(self)


def _fit_fall(losses: Sequence[float]) -> tuple[float, float]:
    """How far the least-squares line through these losses falls over their length, and the standard error of that."""
    count = len(losses)
    slope, intercept = linear_regression(range(count), losses)
    noise = math.hypot(*(loss - intercept - slope * place for place, loss in enumerate(losses))) / math.sqrt(count - 2)
    return -slope * count, noise * math.sqrt(12 * count / (count**2 - 1))
