"""Keeps the layers of `torch.nn.utils.prune` up to date, whose `weight` torch computes only in a forward pass."""

from __future__ import annotations

import torch
from torch import Tensor, nn
from torch.nn.utils.prune import BasePruningMethod

from nnlo.tensors.sharded import has_shards
from nnlo.torch_compat import forward_pre_hooks


def list_pruned_layers(model: nn.Module) -> list[nn.Module]:
    """The model's pruned layers, except for sharded ones, which have only a part of `weight_orig`."""
    return [layer for layer in model.modules() if _list_pruning_hooks(layer) and not has_shards(layer)]


def _list_pruning_hooks(layer: nn.Module) -> list[BasePruningMethod]:
    return [hook for hook in forward_pre_hooks(layer).values() if isinstance(hook, BasePruningMethod)]


def refresh_pruned_weights(model: nn.Module) -> None:
    """Compute each pruned `weight` from `weight_orig` and the mask. It is part of a graph only if it was before."""
    for layer in list_pruned_layers(model):
        has_graph = any(isinstance(value, Tensor) and value.requires_grad for value in vars(layer).values())
        with torch.set_grad_enabled(has_graph):
            for hook in _list_pruning_hooks(layer):
                hook(layer, ())
