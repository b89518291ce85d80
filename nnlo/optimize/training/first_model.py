"""What a search needs to build a model before its trials, in order to learn whether Keras has compiled it."""

from __future__ import annotations

import numpy as np

from nnlo.optimize.space import Space
from nnlo.optimize.trial import Parameters

#: Where on the diagonal of the space a first model is built; the next is tried if that fails.
_POSITIONS = (0.0, 0.5, 1.0)


def list_probe_points(space: Space) -> list[Parameters]:
    """The points with which to try building a first model."""
    return [space.from_unit(np.full(len(space.names), position)) for position in _POSITIONS]
