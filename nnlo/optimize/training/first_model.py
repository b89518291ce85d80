"""What a search needs to build a model before its trials, in order to learn whether Keras has compiled it."""

from __future__ import annotations

import linecache
import sys

import numpy as np

from nnlo.model.spec import ModelSpec
from nnlo.optimize.space import Space
from nnlo.optimize.trial import Parameters

#: Where on the diagonal of the space a first model is built; the next is tried if that fails.
_POSITIONS = (0.0, 0.5, 1.0)


def list_probe_points(space: Space) -> list[Parameters]:
    """The points with which to try building a first model."""
    return [space.from_unit(np.full(len(space.names), position)) for position in _POSITIONS]


def may_use_keras(source: ModelSpec) -> bool:
    """Whether a user's model file has imported Keras, or mentions it, as for an import within get_model()."""
    if source.is_ready_made:
        return False
    return "keras" in sys.modules or any("keras" in line for line in linecache.getlines(source.file or ""))
