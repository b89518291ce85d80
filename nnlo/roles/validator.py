"""Validation in the background: a thread evaluates a snapshot of the weights while training goes on."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from itertools import takewhile
from typing import Any, TypeAlias

import torch
from torch import Tensor, nn

from nnlo.comm.base import Task, Transport
from nnlo.data.loader import BatchLoader
from nnlo.model import Loss, Metric, Replica, evaluate
from nnlo.tensors.flat import Arena, Flat, Layout

Figures: TypeAlias = Callable[[nn.Module], "dict[str, float]"]


class Validator:
    """Evaluates `module`, which holds one snapshot at a time, on all batches of `feed`, None if there are none.

    It computes on the GPU of `replica`, if there is one. `training`: the training samples, to be evaluated at the ends
    of epochs; None to leave them out. `also`: adds further figures to a validation; it is called with a function that
    computes the loss and metrics of any module on the same batches. `given_up`: set to end an evaluation early whose
    result is no longer needed.
    """

    def __init__(
        self,
        module: nn.Module,
        loss: Loss,
        metrics: tuple[Metric, ...],
        feed: BatchLoader | None,
        training: BatchLoader | None = None,
        replica: Replica | None = None,
    ) -> None:
        self._module, self._loss, self._metrics = module, loss, metrics
        self._feed, self._training = feed, training
        self._evaluate = replica.evaluate if replica else evaluate
        self._round, self.given_up = 0, False
        self.also: Callable[[Figures], dict[str, Any]] | None = None

    def wanted(self, epoch_end: bool) -> bool:
        """Whether there is anything to evaluate at this point."""
        return self._feed is not None or (epoch_end and self._training is not None)

    def start(self, transport: Transport, samples: int, epoch_end: bool) -> Task[dict[str, Any]]:
        """Start to evaluate the module in the background; `samples`: how many that takes, for a virtual clock."""
        return transport.offload(partial(self.evaluate, epoch_end), "validation", samples)

    def evaluate(self, epoch_end: bool = False) -> dict[str, Any]:
        """The mean loss and metrics, with the prefix val_; those on the training samples are in "training_set"."""
        found: dict[str, Any] = {}
        if self._feed is not None:
            found.update(self._validated(self._module))
            found.update(self.also(self._validated) if self.also else {})
        if epoch_end and self._training is not None:
            found["training_set"] = self._figures(self._module, self._training)
        return found

    def _validated(self, module: nn.Module) -> dict[str, float]:
        assert self._feed is not None
        return {f"val_{name}": value for name, value in self._figures(module, self._feed).items()}

    def _figures(self, module: nn.Module, feed: BatchLoader) -> dict[str, float]:
        self._round += 1  # a new epoch, so that a user's generator starts over
        wanted = takewhile(lambda _: not self.given_up, feed.in_order(self._round))
        batches = ((batch.x, batch.y) for batch in wanted)
        return self._evaluate(module, batches, self._loss, self._metrics)


class Snapshot:
    """The master's own copy of the model, in memory that no transport touches."""

    def __init__(self, module: nn.Module, layout: Layout) -> None:
        def memory(count: int) -> Tensor:
            return torch.zeros(count, dtype=layout.dtype)

        buffers = sum(slot.size for slot in layout.buffers)
        self.module, self._counters = module, sum(slot.size for slot in layout.counters)
        self._flat = Flat(module, layout, memory(layout.numel), memory(buffers))

    def put(self, arena: Arena) -> None:
        """Copy the module's weights and buffers into an arena."""
        arena.vector.copy_(self._flat.vector)
        arena.buffers.copy_(self._flat.buffers)
        self._flat.gather(arena.counters)

    def take(self, arena: Arena) -> None:
        """Copy weights and buffers from an arena into the module."""
        self._flat.load(arena.vector, arena.buffers, arena.counters)

    def state_dict(self) -> dict[str, Tensor]:
        counters = torch.zeros(self._counters, dtype=torch.int64)
        self._flat.gather(counters)
        return {"vector": self._flat.vector, "buffers": self._flat.buffers, "counters": counters}

    def load_state_dict(self, state: dict[str, Tensor]) -> None:
        self._flat.load(**state)
