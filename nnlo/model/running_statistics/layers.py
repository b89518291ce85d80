"""Finds the running statistics of a model's normalisation layers, and their places in a layout."""

from __future__ import annotations

import torch
from torch import nn

from nnlo.adapter import NormLayer, adapter_of
from nnlo.tensors.flat import Layout, NormSlots, Statistic
from nnlo.tensors.named import named_tensors


def find_norms(module: nn.Module, layout: Layout) -> list[tuple[NormLayer, NormSlots]]:
    """The layers whose statistics the workers exchange, each with the places of these."""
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
