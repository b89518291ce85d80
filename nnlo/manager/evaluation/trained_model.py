"""What a training leaves on each rank for the test that follows it."""

from __future__ import annotations

from dataclasses import dataclass

from torch import nn


@dataclass
class TrainedModel:
    """One rank's model after a training.

    Attributes:
        module: The model. Only that of rank 0 is sure to have the final weights. If rank 0 has not trained, the
            other ranks have None: a new model is more like rank 0's than one in which steps have set attributes.
        is_set_by_callbacks: On rank 0, whether callbacks may have set something that other ranks lack.
    """

    module: nn.Module | None = None
    is_set_by_callbacks: bool = False
