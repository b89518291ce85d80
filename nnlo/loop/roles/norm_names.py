"""Names a custom loop's synchronised BatchNorm layers in the error for workers that take different ways."""

from __future__ import annotations

import zlib

from torch import nn

#: What to do if the workers' calls of BatchNorm differ.
CURES = (
    "run the same layers on all workers: draw random ways within nnlo.same_random(), call a layer also for no rows, "
    "and make a loss over no labels output.sum() * 0; or give sync_batchnorm=False"
)


class NormNames:
    """Gives each layer a number for its calls. It follows from the layer's name, and so is the same on all workers."""

    def __init__(self) -> None:
        self._names: dict[int, str] = {}

    def add(self, model: nn.Module, name: str) -> int:
        """Return the number, from 1, of the layer that has this name in `model`."""
        text = f"'{name}' of {type(model).__name__}"
        number = 1 + zlib.crc32(text.encode())
        self._names[number] = text
        return number

    def describe(self, place: int, length: int) -> str:
        """Say what a worker does with `length` sums. `place` is the number of a layer, negated in a backward pass."""
        verb = "runs" if place > 0 else "differentiates"
        name = self._names.get(abs(place), "of a model that this worker has not prepared")
        return f"{verb} the synchronised BatchNorm layer {name} ({length} sums)"
