"""Updates that are the mean gradient of their batches, weighted by samples."""

from __future__ import annotations

from torch import Tensor

from nnlo.algos.base import Algorithm, State
from nnlo.tensors.missing import mark_missing
from nnlo.tensors.ops import divide_by_samples, samples_per_unit


class MeanGradient(Algorithm):
    """The worker's side of modes that send gradients: a = sum b_j g_j / sum b_j over `sync_every` batches.

    With one batch per update, the backward pass writes the gradient straight into the memory that is sent.
    """

    def __init__(self, sync_every: int) -> None:
        self.sync_every = sync_every
        self.gradient_is_update = sync_every == 1

    def summing(self, update: Tensor) -> State:
        """The state entries that this class needs."""
        return {"sum": update, "samples": 0}

    def start(self, x: Tensor, weights: Tensor, state: State) -> None:
        super().start(x, weights, state)
        state["samples"] = 0

    def local(self, x: Tensor, gradient: Tensor, samples: int, state: State) -> None:
        if self.gradient_is_update:
            return
        if state["samples"] == 0:
            mark_missing(state["sum"])
        state["sum"].add_(gradient, alpha=samples / samples_per_unit(gradient))
        state["samples"] += samples

    def send(self, x: Tensor, state: State) -> Tensor:
        update: Tensor = state["sum"]
        if not self.gradient_is_update:
            divide_by_samples(update, state["samples"])
            state["samples"] = 0
        return update
