"""Hogwild!: workers update weights in shared memory, without locks.

Niu, Recht, Re and Wright, "Hogwild!: a lock-free approach to parallelizing stochastic gradient descent", NIPS 2011
(arXiv 1106.5730); here with dense gradients and any optimizer. The weights w lie in memory that the ranks share. Each
worker i takes steps with an optimizer state of its own:

    w <- Opt_i(w, g(w))

A gradient may be computed from weights that others are writing, and of two simultaneous writes one may be lost. The
master assigns batches, counts samples and validates; messages carry no vector in either direction, and workers do not
wait for a reply before the next batch.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from nnlo.algos.base import InitContext, ServerAlgorithm, State, UpdateInfo
from nnlo.algos.downpour import DownpourOptions
from nnlo.compress import Codec
from nnlo.options import Options
from nnlo.tensors.flat import Layout, is_all_finite


class _EmptyCodec(Codec[Options]):
    """A codec of 0 bytes, for a vector that the other side does not need."""

    needs_feedback = False
    types = (torch.float16, torch.bfloat16, torch.float32, torch.float64)
    nbytes = 0

    def encode(self, vector: Tensor, memory: Tensor, state: State) -> None:
        """Writes nothing."""

    def decode(self, memory: Tensor, out: Tensor) -> None:
        """Leaves `out` as it is."""


class Hogwild(ServerAlgorithm):
    """The steps of the module's docstring. x is w."""

    in_place = reply_is_weights = gradient_is_update = keeps_missing = True

    def __init__(self, options: DownpourOptions) -> None:
        self.options = options
        self.sync_every = options.sync_every

    def wire(self, layout: Layout) -> Codec[Any]:
        return _EmptyCodec(Options(), layout)

    def slicing_conflict(self, clips_norm: bool) -> str | None:
        return "--hogwild"

    def init(self, x: Tensor, update: Tensor, place: InitContext) -> State:
        return {"optimizer": place.build_optimizer(x), "said": torch.zeros(1, device="cpu")}

    def local(self, x: Tensor, gradient: Tensor, samples: int, state: State) -> None:
        if is_all_finite(gradient):
            state["optimizer"].step(x, gradient)
        else:
            state["said"].fill_(math.nan)

    def send(self, x: Tensor, state: State) -> Tensor:
        """A single number: nan if a gradient was not finite and has been skipped, else 0."""
        status: Tensor = state["said"].clone()
        state["said"].zero_()
        return status

    def receive(self, x: Tensor, reply: Tensor, state: State) -> None:
        """Nothing to do: x is up to date."""

    def init_master(self, w: Tensor, place: InitContext) -> State:
        """The master's optimizer takes no steps; it only provides the learning rate."""
        return {"optimizer": place.optimizer.build(w, place.groups) if place.optimizer else None}

    def step(self, w: Tensor, merged: Tensor, lineages: Sequence[UpdateInfo], state: State) -> Tensor:
        return w
