"""Lets the running statistics of normalisation layers follow the batches of many workers, as they do in one process.

A worker's copy of a statistic is stale, so the master cannot use its value. The worker sends the effect of its batches
instead, which holds for any value. With the momentum m, a batch with the statistic s turns b into (1 - m) b + m s.
Any number of batches therefore turn b into

    decay * b + (1 - decay) * total / weight

where `total / weight` is a weighted mean of their statistics. If k batches have changed the worker's copy from b0 to
b1, then decay = (1 - m)^k, weight = 1 - decay and total = b1 - decay * b0.

With `momentum=None`, a layer keeps the plain mean of all n batches so far. Then the weight is k, the total is the sum
of the batches' statistics, and the decay is n / (n + k), with the n of the master.

The updates of one step have no order, so their totals and weights are added up, and their decays multiplied. Workers
without a master do so by one sum, in which the decays are logarithms.

A new value always lies between the old one and a mean of the batches' statistics. So no variance gets negative.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor, nn

from nnlo.adapter import NormLayer, adapter_of
from nnlo.tensors.flat import EFFECT_ROWS, Layout, NormSlots, Statistic
from nnlo.tensors.named import named_tensors


class Statistics(NamedTuple):
    """The statistics of all layers in one vector, and each layer's `num_batches_tracked`, which is 0 if it has none."""

    values: Tensor
    counts: Tensor


class BatchEffect(NamedTuple):
    """What some batches do to the statistics. `total` has a number for each statistic, and the others for each layer.

    Attributes:
        total: The weighted sum of the batches' statistics.
        weight: The sum of their weights.
        decay: The factor that the batches with a momentum put on the old statistics.
        averaged: The number of batches with `momentum=None`.
        counted: What the batches add to `num_batches_tracked`.
    """

    total: Tensor
    weight: Tensor
    decay: Tensor
    averaged: Tensor
    counted: Tensor

    def write(self, memory: Tensor) -> None:
        """Write it to the `effect` of an arena."""
        torch.cat(self, out=memory)

    def to_summand(self) -> Tensor:
        """A vector that can be added to those of other workers, for `RunningStatistics.read_sum`."""
        return torch.cat(self._replace(decay=self.decay.log()))


class RunningStatistics:
    """The statistics of a layout's `norms`: where they lie in an arena on `device`, and how batches change them."""

    def __init__(self, layout: Layout, device: torch.device) -> None:
        self.dtype = layout.effect_dtype
        self._layers = len(layout.norms)
        # One index reads all statistics that have the same type, and so lie in the same section of an arena.
        by_dtype: dict[torch.dtype, list[tuple[int, Statistic]]] = defaultdict(list)
        for layer, norm in enumerate(layout.norms):
            for statistic in norm.statistics:
                by_dtype[statistic.dtype].append((layer, statistic))
        self._indices: dict[torch.dtype, Tensor] = {}
        layer_of: list[int] = []
        least: list[float] = []
        for dtype, group in by_dtype.items():
            index: list[int] = []
            for layer, statistic in group:
                index += range(statistic.offset, statistic.offset + statistic.size)
                layer_of += [layer] * statistic.size
                least += [0.0 if statistic.is_spread else -torch.inf] * statistic.size
            self._indices[dtype] = torch.tensor(index, device=device)
        self._layer_of = torch.tensor(layer_of, device=device)
        self._least = torch.tensor(least, dtype=self.dtype, device=device)
        self._sizes = [len(index) for index in self._indices.values()]

        counting = {layer: norm.count for layer, norm in enumerate(layout.norms) if norm.count is not None}
        self._counting_layers = torch.tensor(list(counting), dtype=torch.int64, device=device)
        self._count_index = torch.tensor(list(counting.values()), dtype=torch.int64, device=device)
        self._no_counts = torch.zeros(self._layers, dtype=torch.int64, device=device)

    def read(self, buffers: Tensor, counters: Tensor) -> Statistics:
        """Copy the statistics from these sections of an arena."""
        parts = [
            _choose_section(buffers, counters, dtype).index_select(0, index).to(self.dtype)
            for dtype, index in self._indices.items()
        ]
        counts = self._no_counts.index_copy(0, self._counting_layers, counters.index_select(0, self._count_index))
        return Statistics(torch.cat(parts), counts)

    def write(self, statistics: Statistics, buffers: Tensor, counters: Tensor) -> None:
        """Copy the statistics to these sections of an arena."""
        parts = statistics.values.split_with_sizes(self._sizes)
        for (dtype, index), part in zip(self._indices.items(), parts, strict=True):
            _choose_section(buffers, counters, dtype).index_copy_(0, index, part.to(dtype))
        counters.index_copy_(0, self._count_index, statistics.counts.index_select(0, self._counting_layers))

    def read_effect(self, memory: Tensor) -> BatchEffect:
        """Views of the `effect` of an arena."""
        return BatchEffect(*memory.split_with_sizes([len(self._layer_of), *[self._layers] * EFFECT_ROWS]))

    def read_sum(self, total: Tensor) -> BatchEffect:
        """The effect of all batches, from the sum of the workers' `BatchEffect.to_summand`."""
        effect = self.read_effect(total)
        return effect._replace(decay=effect.decay.exp(), counted=effect.counted.round())

    def find_effect(self, before: Statistics, after: Statistics, settings: Tensor) -> BatchEffect:
        """The effect of the forward passes that have turned a worker's statistics from `before` into `after`.

        `settings` has three rows with a number for each layer: 1 - momentum, or 1 without a momentum; whether the
        momentum is None; and how often the layer has run, in case it has changed without counting a batch.
        """
        kept, is_cumulative, runs = settings
        change = after.values - before.values
        has_changed = torch.zeros_like(kept).index_add_(0, self._layer_of, (change != 0).to(self.dtype)) > 0
        difference = after.counts - before.counts
        counted = difference.clamp(min=0).to(self.dtype)
        averaged = counted * is_cumulative
        is_averaged = averaged > 0
        decay = kept ** torch.where(difference > 0, counted, has_changed * runs)
        # The user's code has set statistics that have changed in no such way, so their new values replace the old.
        is_set = (difference < 0) | (has_changed & (decay == 1) & ~is_averaged)
        decay.masked_fill_(is_set, 0.0)
        weight = torch.where(is_averaged, averaged, 1 - decay)
        gain = torch.where(is_averaged, after.counts, 1)
        total = self._per_statistic(weight) * before.values + self._per_statistic(gain) * change
        return BatchEffect(torch.maximum(total, self._least), weight, decay, averaged, counted)

    def chain(self, first: BatchEffect, second: BatchEffect) -> BatchEffect:
        """The effect of the batches of `first`, followed by those of `second`."""
        total = first.total * self._per_statistic(second.decay)
        return combine_effects([first._replace(total=total, weight=first.weight * second.decay), second])

    def apply(self, effect: BatchEffect, statistics: Statistics) -> Statistics:
        """The statistics after the batches of `effect`."""
        values, counts = statistics
        share = effect.averaged / (counts + effect.averaged).clamp(min=1)
        share = 1 - effect.decay + effect.decay * share
        mean = effect.total / self._per_statistic(effect.weight)
        # A layer that has not run has the weight 0, and so no mean.
        mean = torch.where(mean.isfinite(), mean, values)
        return Statistics(values.lerp(mean, self._per_statistic(share)), counts + effect.counted.long())

    def _per_statistic(self, per_layer: Tensor) -> Tensor:
        return per_layer.index_select(0, self._layer_of)


def combine_effects(effects: Sequence[BatchEffect]) -> BatchEffect:
    """The effect of batches that have no order among each other."""
    if len(effects) == 1:
        return effects[0]
    total, weight, decay, averaged, counted = (torch.stack(parts) for parts in zip(*effects, strict=True))
    return BatchEffect(total.sum(0), weight.sum(0), decay.prod(0), averaged.sum(0), counted.sum(0))


def _choose_section(buffers: Tensor, counters: Tensor, dtype: torch.dtype) -> Tensor:
    """The section that holds the statistics of this type, as numbers of this type."""
    return buffers if dtype == buffers.dtype else counters.view(dtype)


def find_norms(module: nn.Module, layout: Layout) -> list[tuple[NormLayer, NormSlots]]:
    """Find the layers whose statistics the workers exchange, each with the places of its statistics in `layout`."""
    tensors = named_tensors(module)
    # A tensor is its own key, so a layer finds its slots under whichever name the layout has them.
    buffers = {tensors[slot.name]: slot.offset for slot in layout.buffers if slot.name in tensors}
    counters = {tensors[slot.name]: slot.offset for slot in layout.counters}
    found = []
    for owner in module.modules():
        for layer in adapter_of(owner).list_running_statistics():
            statistics = []
            for name in (layer.mean, layer.spread):
                tensor = getattr(owner, name, None)
                if tensor in buffers:
                    offset = buffers.pop(tensor)
                elif tensor in counters and tensor.is_floating_point() and tensor.dtype != layout.dtype:
                    offset = counters.pop(tensor) * torch.int64.itemsize // tensor.itemsize
                else:
                    continue
                statistics.append(Statistic(offset, tensor.numel(), tensor.dtype, is_spread=name == layer.spread))
            if statistics:
                tracked = getattr(owner, "num_batches_tracked", None)
                count = None if tracked is None else counters.pop(tracked, None)
                found.append((layer, NormSlots(tuple(statistics), count)))
    return found
