"""Observes what a worker's batches do to the running statistics, so that those of all workers can be combined."""

from __future__ import annotations

import torch
from torch import Tensor

from nnlo.model.inspect.saved_tensors import read_version
from nnlo.model.running_statistics import BatchEffect, RunningStatistics, Statistics, find_norms
from nnlo.tensors.flat import FlatModel, count_elements


class NormTracker:
    """Adds up the `BatchEffect` of the forward passes between each `begin` and the following calls of `note`.

    BatchNorm counts how often it has run. InstanceNorm and Keras' layer do not, but torch counts their writes to the
    running mean. So no hook is needed, and a device is never waited for.

    Only the engine calls `begin`, `note` and `discard`. A master's worker sends the effect by `take`. Workers without
    a master add up their `make_summand`, and `follow` the sum.

    Args:
        flat: The worker's model, whose layout has `norms`.
        has_micro_batches: Whether the model runs several times for a batch, which changes its statistics only once.
    """

    def __init__(self, flat: FlatModel, has_micro_batches: bool) -> None:
        self._flat = flat
        self._has_micro_batches = has_micro_batches
        self._layers = [layer for layer, _ in find_norms(flat.module, flat.layout)]
        self._device = flat.buffers.device
        self._statistics = RunningStatistics(flat.layout, self._device)
        self._counters = torch.zeros(count_elements(flat.layout.counters), dtype=torch.int64, device=self._device)
        self._settings: tuple[list[list[float]], Tensor] | None = None  # the last ones, which seldom change
        self._unsent: BatchEffect | None = None
        self._start: Tensor | None = None  # the statistics before the first batch of `_unsent`
        self.begin()

    def begin(self) -> None:
        """Start from the statistics as they are, since a reply may have replaced them."""
        self._before, self._writes = self._read()

    def note(self, is_batch: bool = True) -> None:
        """Add the effect of the forward passes since the last `begin` or `note`.

        Args:
            is_batch: False for what a script runs after its last batch. It may yet set the statistics before the next.
        """
        if is_batch and self._start is None:
            self._start = self._before.values
        after, writes = self._read()
        effect = self._statistics.find_effect(self._before, after, self._read_settings(writes))
        self._unsent = effect if self._unsent is None else self._statistics.chain(self._unsent, effect)
        self._before = after
        self._writes = writes

    def take(self, memory: Tensor) -> None:
        """Move the effect that has been noted to the `effect` of an update."""
        assert self._unsent is not None
        self._unsent.write(memory)
        self._unsent = self._start = None

    def discard(self) -> None:
        """Forget the batches that have been noted, and return to the statistics from before them."""
        if self._unsent is not None:
            self._write(self._read_start())
        self._unsent = self._start = None

    def make_summand(self) -> Tensor:
        """This worker's part of the sum for `follow`: its statistics before the batches, and their effect.

        The workers' statistics may differ, as on a graph or if a script has set them. The sum yields their mean.
        """
        start = self._read_start().values
        if self._unsent is None:
            return torch.cat([start, start.new_zeros(self._flat.layout.effect_bytes // start.itemsize)])
        return torch.cat([start, self._unsent.to_summand()])

    def follow(self, total: Tensor, workers: int) -> None:
        """Set the statistics to those after all batches, from the `total` of so many workers' summands."""
        start = self._read_start()
        size = len(start.values)
        effect = self._statistics.read_sum(total[size:])
        self._write(self._statistics.apply(effect, start._replace(values=total[:size] / workers)))
        self._unsent = self._start = None

    def _read_start(self) -> Statistics:
        """The statistics before the batches that have been noted."""
        values, counts = self._read()[0]
        if self._unsent is not None:
            counts = counts - self._unsent.counted.long()
        return Statistics(values if self._start is None else self._start, counts)

    def _write(self, statistics: Statistics) -> None:
        """Set the model's statistics. `_read` must have brought the other counters up to date."""
        self._statistics.write(statistics, self._flat.buffers, self._counters)
        self._flat.write_float_buffers()
        self._flat.write_counters(self._counters)

    def _read(self) -> tuple[Statistics, list[int]]:
        """The statistics, and the number of writes to each layer's mean so far."""
        self._flat.gather(self._counters)
        writes = [read_version(getattr(layer.owner, layer.mean)) for layer in self._layers]
        return self._statistics.read(self._flat.buffers, self._counters), writes

    def _read_settings(self, writes: list[int]) -> Tensor:
        """The `settings` of `RunningStatistics.find_effect`."""
        momenta = [layer.read_momentum() for layer in self._layers]
        runs: list[float] = []  # how often a layer has run, if its statistics have changed and it has counted no batch
        for layer, before, after in zip(self._layers, self._writes, writes, strict=True):
            count = 1 if self._has_micro_batches else max(1, after - before)
            runs.append(0 if layer.is_frozen() else count)  # the user's code has set those of a frozen layer
        rows: list[list[float]] = [
            [1.0 if momentum is None else 1 - float(momentum) for momentum in momenta],
            [momentum is None for momentum in momenta],
            runs,
        ]
        if self._settings is None or self._settings[0] != rows:
            settings = torch.tensor(rows, dtype=self._statistics.dtype, device="cpu")
            self._settings = (rows, settings.to(self._device, non_blocking=True))
        return self._settings[1]
