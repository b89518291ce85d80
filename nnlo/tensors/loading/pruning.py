"""Keeps the layers of `torch.nn.utils.prune` up to date, whose `weight` torch computes only in a forward pass."""

from __future__ import annotations

from collections.abc import Mapping

import torch
from torch import Tensor, nn
from torch.nn.utils.prune import BasePruningMethod

from nnlo.tensors.named import saved_name
from nnlo.tensors.sharded import has_shards
from nnlo.torch_compat import forward_pre_hooks, pruned_name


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


def read_lagging_weights(model: nn.Module) -> dict[str, Tensor]:
    """The pruned weights that an optimizer step has outdated since the last forward pass, by name.

    A loop that prunes again goes by these values, so it needs them to resume exactly.
    """
    lagging = {}
    pruned_layers = list_pruned_layers(model)
    for path, layer in model.named_modules():
        for hook in _list_pruning_hooks(layer) if layer in pruned_layers else ():
            name = pruned_name(hook)
            with torch.no_grad():
                current = hook.apply_mask(layer)  # type: ignore[no-untyped-call]
            weight = getattr(layer, name).detach().to(current)
            if weight.shape == current.shape and not torch.equal(weight, current):
                lagging[saved_name(f"{path}.{name}".lstrip("."))] = weight
    return lagging


def write_lagging_weights(model: nn.Module, lagging: Mapping[str, Tensor]) -> None:
    """Load a result of `read_lagging_weights`, after `refresh_pruned_weights`."""
    for path, layer in model.named_modules() if lagging else ():
        for name in map(pruned_name, _list_pruning_hooks(layer)):
            saved = lagging.get(saved_name(f"{path}.{name}".lstrip(".")))
            if saved is not None:
                getattr(layer, name).data = saved.to(getattr(layer, name), copy=True)
